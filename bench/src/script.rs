//! Connections that send prepared requests and expect replies of a known form. This is the fastest
//! possible blocking client. It checks only the start of each reply, so that errors are not
//! measured as results.

use std::io::{self, Read, Write};

use anyhow::{Context, bail};

use crate::buffer::Buffer;
use crate::peer::Conn;
use crate::socket::{Address, Socket};

/// Form of the reply to the whole request.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// A number of bytes with a known start.
    Bytes {
        /// Number of bytes.
        count: usize,
        /// Start of the first reply.
        begin: Vec<u8>,
    },
    /// A number of lines of any length.
    Lines(usize),
}

/// A connection with its request.
#[derive(Debug)]
pub(crate) struct Scripted<S = Socket> {
    socket: S,
    request: Vec<u8>,
    reply: Reply,
    buffer: Buffer,
}

impl Scripted {
    /// Connects.
    pub(crate) fn connect(
        address: &Address,
        request: Vec<u8>,
        reply: Reply,
        buffer_bytes: Option<usize>,
    ) -> anyhow::Result<Scripted> {
        let socket = Socket::connect(address, buffer_bytes)
            .with_context(|| format!("cannot connect to {address}"))?;
        Ok(Scripted::over(socket, request, reply))
    }
}

impl<S: Read> Scripted<S> {
    /// Uses a socket that is already connected.
    pub(crate) fn over(socket: S, request: Vec<u8>, reply: Reply) -> Scripted<S> {
        let room = match &reply {
            Reply::Bytes { count, .. } => *count,
            Reply::Lines(_) => 4096,
        };
        Scripted {
            socket,
            request,
            reply,
            buffer: Buffer::new(room),
        }
    }

    fn read_lines(&mut self, count: usize) -> io::Result<()> {
        let mut seen = 0;
        while seen < count {
            let received = self.socket.read(&mut self.buffer)?;
            if received == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            seen += self.buffer[..received]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count();
        }
        Ok(())
    }
}

impl<S: Read + Write + Send> Conn for Scripted<S> {
    fn run(&mut self) -> anyhow::Result<()> {
        self.socket.write_all(&self.request)?;
        match &self.reply {
            Reply::Lines(count) => self.read_lines(*count)?,
            Reply::Bytes { count, begin } => {
                // An error is shorter than a result, so waiting for the rest would never end.
                let mut filled = 0;
                while filled < *count {
                    let received = self.socket.read(&mut self.buffer[filled..*count])?;
                    filled += received;
                    let seen = &self.buffer[..filled.min(begin.len())];
                    if received == 0 || seen != &begin[..seen.len()] {
                        bail!(
                            "unexpected answer: {:?}",
                            String::from_utf8_lossy(&self.buffer[..filled.min(200)])
                        );
                    }
                }
            }
        }
        Ok(())
    }
}
