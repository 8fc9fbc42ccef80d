//! Transfers of any length in bounded memory: to an iterator, from a reader, and to a writer.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use mcomp_net::HelperThreads;
use mcomp_process::thread;

use crate::cluster::zeros;
use crate::{Cluster, Error, Outcome};

/// Bytes that an iterator reads at once if its chunks are smaller.
const READ_AHEAD: u64 = 4 << 20;
/// Bytes that a copy reads or writes at once.
const BUFFER_LEN: u64 = 4 << 20;
/// Buffers of a copy: one is filled while the other is emptied.
const BUFFERS: usize = 2;

/// Iterator over the chunks of a range; made by [`Cluster::chunks`].
///
/// Each item is an address and the bytes from there on. The iterator ends after an error.
#[derive(Debug)]
pub struct Chunks {
    cluster: Cluster,
    rest: Range<u64>,
    chunk_len: u64,
    /// Bytes that were read ahead. Those before `ahead_at` have been returned.
    ahead: Vec<u8>,
    ahead_at: usize,
}

impl Cluster {
    /// Iterates over the `len` bytes from `addr` on in chunks of `chunk_len` bytes. The last chunk
    /// may be shorter.
    ///
    /// Small chunks are read ahead. Holds at most 4 MiB, or one chunk if that is more.
    ///
    /// # Panics
    ///
    /// If `chunk_len` is zero.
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

    /// Writes up to `len` bytes from `reader` to `addr`, and returns how many the reader had.
    ///
    /// Calls `progress` with the number of bytes written so far. Holds two buffers of 4 MiB: one is
    /// read while the other is written.
    ///
    /// # Errors
    ///
    /// After [`Error::Unknown`] the memory holds everything before the part that failed.
    pub fn copy_from(
        &self,
        mut reader: impl Read,
        addr: u64,
        len: u64,
        mut progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let pinned = self.pin_epoch()?;
        pinned.check_range(addr, len)?;
        let what = "reading the bytes to write";
        let mut read = 0;
        let mut written = 0;
        let mut read_result = Ok(());
        let mut write_result = Ok(());
        thread::scope(|scope| {
            let (full_sender, full) = sync_channel::<(u64, Vec<u8>)>(BUFFERS);
            let (empty_sender, empty) = sync_channel::<Vec<u8>>(BUFFERS);
            send_empty_buffers(&empty_sender, len)?;
            let pinned = &pinned;
            let helpers = HelperThreads::new(self.cancellation());
            let writer_helpers = helpers.clone();
            let write_result = &mut write_result;
            let writer = move || {
                writer_helpers.join();
                *write_result = pinned.write_buffers(&full, &empty_sender);
            };
            scope.spawn(c"mcomp-copy", writer).map_err(no_thread)?;
            // The channel ends when the writer fails.
            while let Some(mut buffer) = helpers.receive(&empty) {
                written += buffer.len() as u64;
                progress(written);
                buffer.resize(buffer.capacity().min((len - read) as usize), 0);
                match read_full(&mut reader, &mut buffer) {
                    Ok(0) => break,
                    Ok(count) => buffer.truncate(count),
                    Err(source) => {
                        read_result = Err(Error::Io {
                            what,
                            source: Arc::new(source),
                        });
                        break;
                    }
                }
                let at = addr + read;
                read += buffer.len() as u64;
                if full_sender.send((at, buffer)).is_err() {
                    break;
                }
            }
            drop(full_sender);
            while let Some(buffer) = helpers.receive(&empty) {
                written += buffer.len() as u64;
                progress(written);
            }
            Ok::<(), Error>(())
        })?;
        write_result?;
        match read_result {
            Ok(()) => Ok(read),
            Err(error) if written > 0 => Err(self.partly_done_at(addr, error)),
            Err(error) => Err(error),
        }
    }

    /// Copies the `len` bytes from `addr` on to `writer`, and returns `len`.
    ///
    /// Calls `progress` with the number of bytes copied so far. Holds two buffers of 4 MiB: one is
    /// read while the other is written.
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
                reader_helpers.join();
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

    /// Writes the received buffers to memory, and returns each one for reuse.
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
            // The receiver is gone if the reader has ended.
            let _ = empty.send(buffer);
        }
        Ok(())
    }

    pub(crate) fn partly_done_at(&self, addr: u64, error: Error) -> Error {
        self.pool(self.home_server(addr)).label().partly_done(error)
    }
}

fn no_thread(source: io::Error) -> Error {
    Error::Io {
        what: "starting a thread for the copy",
        source: Arc::new(source),
    }
}

/// Sends chunks until the range ends or the receiver is gone.
fn send_chunks(chunks: Chunks, sender: &SyncSender<Result<Vec<u8>, Error>>) {
    for chunk in chunks {
        if sender.send(chunk.map(|(_, bytes)| bytes)).is_err() {
            return;
        }
    }
}

/// Sends the buffers of a copy of `len` bytes, no larger than needed.
fn send_empty_buffers(empty: &SyncSender<Vec<u8>>, len: u64) -> Result<(), Error> {
    for _ in 0..BUFFERS {
        let mut buffer = zeros(len.min(BUFFER_LEN))?;
        buffer.clear();
        empty.send(buffer).expect("the receiver is alive");
    }
    Ok(())
}

/// Reads until the buffer is full or the reader ends.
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
        // A single chunk is returned without a copy.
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
