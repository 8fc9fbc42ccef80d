//! Streams ranges of any length using a bounded amount of local memory: as an iterator over chunks,
//! from an `io::Read`, or to an `io::Write`.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use mcomp_net::HelperThreads;
use mcomp_process::thread;

use crate::local_memory::zeros;
use crate::{Cluster, Error, Outcome};

/// How many bytes the chunk iterator fetches at a time if its chunks are smaller than this.
const READ_AHEAD: u64 = 4 << 20;
/// The size in bytes of each buffer in `copy_from` and `copy_to`.
const BUFFER_LEN: u64 = 4 << 20;
/// A streaming copy is double-buffered: one buffer is filled while the other is drained.
const BUFFERS: usize = 2;

/// An iterator that reads a range of memory chunk by chunk. It is created by [`Cluster::chunks`].
///
/// Each item is a chunk's start address and its bytes. After an error, the iterator yields no more
/// items.
#[derive(Debug)]
pub struct Chunks {
    cluster: Cluster,
    rest: Range<u64>,
    chunk_len: u64,
    /// The read-ahead buffer. The bytes before the index `ahead_at` have already been yielded.
    ahead: Vec<u8>,
    ahead_at: usize,
}

impl Cluster {
    /// Returns an iterator that reads the `len` bytes starting at `addr` in chunks of `chunk_len`
    /// bytes. The last chunk can be shorter.
    ///
    /// If the chunks are small, the iterator reads ahead. It buffers at most 4 MiB or one chunk,
    /// whichever is larger.
    ///
    /// # Panics
    ///
    /// Panics if `chunk_len` is zero.
    pub fn chunks(&self, addr: u64, len: u64, chunk_len: u64) -> Result<Chunks, Error> {
        assert!(chunk_len > 0, "chunk_len must be at least 1");
        let cluster = self.pin_epoch()?;
        cluster.check_range(addr, len)?;
        Ok(Chunks {
            cluster,
            rest: addr..addr + len,
            chunk_len,
            ahead: Vec::new(),
            ahead_at: 0,
        })
    }

    /// Copies up to `len` bytes from `reader` into memory, starting at `addr`. Returns the number
    /// of bytes copied, which is less than `len` if the reader reaches its end first.
    ///
    /// The copy uses two 4 MiB buffers, so that reading and writing overlap. It periodically calls
    /// `progress` with the number of bytes written so far.
    ///
    /// # Errors
    ///
    /// After [`Error::Unknown`], everything before the part that failed has been written.
    pub fn copy_from(
        &self,
        mut reader: impl Read,
        addr: u64,
        len: u64,
        mut progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let pinned = self.pin_epoch()?;
        pinned.check_range(addr, len)?;
        let mut written = 0;
        let mut write_result = Ok(());
        let read_result = thread::scope(|scope| {
            let (full_sender, full) = sync_channel::<(u64, Vec<u8>)>(BUFFERS);
            let (empty_sender, empty) = sync_channel::<Vec<u8>>(BUFFERS);
            send_empty_buffers(&empty_sender, len)?;
            let pinned = &pinned;
            let helpers = HelperThreads::new(self.cancellation());
            let writer_helpers = helpers.clone();
            let write_result = &mut write_result;
            let writer = move || {
                writer_helpers.register_current_thread();
                *write_result = pinned.write_buffers(&full, &empty_sender);
            };
            scope.spawn(c"mcomp-copy", writer).map_err(no_thread)?;
            // The writer thread hands each buffer back once it has written it. If a write fails,
            // the thread exits and closes the channel.
            let mut next_empty = || {
                let buffer = helpers.receive(&empty)?;
                written += buffer.len() as u64;
                progress(written);
                Some(buffer)
            };
            let read_result = read_buffers(&mut reader, addr, len, &mut next_empty, full_sender);
            // Wait for the remaining writes.
            while next_empty().is_some() {}
            Ok::<_, Error>(read_result)
        })?;
        write_result?;
        match read_result {
            Err(error) if written > 0 => Err(self.partly_done_at(addr, error)),
            result => result,
        }
    }

    /// Copies the `len` bytes starting at `addr` to `writer`, flushes the writer, and returns
    /// `len`.
    ///
    /// The copy uses 4 MiB buffers, and reads ahead while `writer` is busy. It periodically calls
    /// `progress` with the number of bytes copied so far.
    pub fn copy_to(
        &self,
        addr: u64,
        len: u64,
        mut writer: impl Write,
        mut progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let chunks = self.chunks(addr, len, BUFFER_LEN)?;
        let io_error = |source| Error::Io {
            what: "writing the bytes read",
            source: Arc::new(source),
        };
        thread::scope(|scope| {
            let (sender, buffers) = sync_channel(BUFFERS - 1);
            let helpers = HelperThreads::new(self.cancellation());
            let reader_helpers = helpers.clone();
            let reader = move || {
                reader_helpers.register_current_thread();
                send_chunks(chunks, &sender);
            };
            scope.spawn(c"mcomp-copy", reader).map_err(no_thread)?;
            let mut written = 0;
            while let Some(buffer) = helpers.receive(&buffers) {
                let buffer: Vec<u8> = buffer?;
                writer.write_all(&buffer).map_err(io_error)?;
                written += buffer.len() as u64;
                progress(written);
            }
            writer.flush().map_err(io_error)?;
            Ok(written)
        })
    }

    /// Writes each buffer that arrives on `full` to its address, and then sends it back on `empty`
    /// for reuse.
    fn write_buffers(
        &self,
        full: &Receiver<(u64, Vec<u8>)>,
        empty: &SyncSender<Vec<u8>>,
    ) -> Result<(), Error> {
        let mut is_partly_done = false;
        for (addr, buffer) in full {
            self.write_at(addr, &buffer)
                .map_err(|error| match error.outcome() {
                    Outcome::Fail if is_partly_done => self.partly_done_at(addr, error),
                    _ => error,
                })?;
            is_partly_done = true;
            // Sending only fails if the reading thread has stopped, and then nobody needs the
            // buffer.
            let _ = empty.send(buffer);
        }
        Ok(())
    }

    /// Converts an error at `addr` into one with an unknown outcome, because an earlier part of the
    /// same call has already modified memory.
    pub(crate) fn partly_done_at(&self, addr: u64, error: Error) -> Error {
        self.pool(self.home_server(addr)).label().partly_done(error)
    }
}

/// Reads up to `len` bytes into the buffers from `next_empty`, and sends each to `full` with its
/// target address, starting at `addr`. Returns the number of bytes read, and closes `full`.
fn read_buffers(
    reader: &mut impl Read,
    addr: u64,
    len: u64,
    mut next_empty: impl FnMut() -> Option<Vec<u8>>,
    full: SyncSender<(u64, Vec<u8>)>,
) -> Result<u64, Error> {
    let mut read = 0;
    while let Some(mut buffer) = next_empty() {
        buffer.resize(buffer.capacity().min((len - read) as usize), 0);
        let count = read_full(reader, &mut buffer).map_err(|source| Error::Io {
            what: "reading the bytes to write",
            source: Arc::new(source),
        })?;
        if count == 0 {
            break;
        }
        buffer.truncate(count);
        let at = addr + read;
        read += count as u64;
        if full.send((at, buffer)).is_err() {
            break;
        }
    }
    Ok(read)
}

fn no_thread(source: io::Error) -> Error {
    Error::Io {
        what: "starting a thread for the copy",
        source: Arc::new(source),
    }
}

/// Reads chunks and sends them to the channel, until the range is exhausted or the receiver is
/// dropped.
fn send_chunks(chunks: Chunks, sender: &SyncSender<Result<Vec<u8>, Error>>) {
    for chunk in chunks {
        if sender.send(chunk.map(|(_, bytes)| bytes)).is_err() {
            return;
        }
    }
}

/// Allocates the buffers for a copy of `len` bytes, and sends them to the `empty` channel. A short
/// copy gets correspondingly small buffers.
fn send_empty_buffers(empty: &SyncSender<Vec<u8>>, len: u64) -> Result<(), Error> {
    for _ in 0..BUFFERS {
        let mut buffer = zeros(len.min(BUFFER_LEN))?;
        buffer.clear();
        empty.send(buffer).expect("the receiver is alive");
    }
    Ok(())
}

/// Reads until the buffer is full or the reader reaches end of file. Returns the number of bytes
/// read.
fn read_full(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match reader.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

impl Chunks {
    fn read_ahead(&mut self) -> Result<(), Error> {
        let whole_chunks = (READ_AHEAD / self.chunk_len).max(1) * self.chunk_len;
        let len = (self.rest.end - self.rest.start).min(whole_chunks);
        self.ahead = zeros(len)?;
        self.ahead_at = 0;
        self.cluster.read_at(self.rest.start, &mut self.ahead)
    }

    fn next_chunk(&mut self) -> Result<(u64, Vec<u8>), Error> {
        if self.ahead_at == self.ahead.len() {
            self.read_ahead()?;
        }
        let addr = self.rest.start;
        let end = self
            .ahead
            .len()
            .min(self.ahead_at.saturating_add(self.chunk_len as usize));
        // If the buffer holds exactly one chunk, return the buffer itself to avoid a copy.
        let chunk = if self.ahead_at == 0 && end == self.ahead.len() {
            std::mem::take(&mut self.ahead)
        } else {
            self.ahead[self.ahead_at..end].to_vec()
        };
        self.ahead_at = if self.ahead.is_empty() { 0 } else { end };
        self.cluster.reconnect_epoch()?;
        self.rest.start += chunk.len() as u64;
        Ok((addr, chunk))
    }
}

impl Iterator for Chunks {
    type Item = Result<(u64, Vec<u8>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let chunk = self.next_chunk();
        if chunk.is_err() {
            self.rest.start = self.rest.end;
        }
        Some(chunk)
    }
}
