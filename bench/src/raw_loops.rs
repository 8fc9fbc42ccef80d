//! Raw server with event loops, each with many connections, as in Redis and memcached.
//!
//! It sends the same replies as [`crate::raw_server`], and does the minimum of work for a request.
//! So it shows the limit of this design on the machine.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};
use std::thread;

use rustix::event::epoll::{self, EventData, EventFlags};

use crate::buffer::Buffer;
use crate::raw_request::{HEAD_BYTES, REPLY_BYTES, Requests};
use crate::socket::{Listening, Socket};

/// Length of a receive: the largest request in cases with many connections.
const RECEIVE_BYTES: usize = 64 << 10;

/// Maximum number of events of a wait.
const EVENTS: usize = 64;

/// A connection of a loop.
struct Conn {
    socket: Socket,
    requests: Requests,
    /// Received part of an incomplete head.
    kept: Vec<u8>,
}

/// A loop with its connections. Only new connections take the lock.
struct Loop {
    epoll: rustix::fd::OwnedFd,
    conns: Mutex<Vec<Option<Conn>>>,
}

/// Accepts connections until an error, and distributes them to the loops.
pub(crate) fn accept(listening: &Listening, loops: usize, reply: &Arc<[u8]>) -> io::Result<()> {
    let mut all = Vec::new();
    for _ in 0..loops {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let one = Arc::new(Loop {
            epoll,
            conns: Mutex::default(),
        });
        let (serving, reply) = (Arc::clone(&one), Arc::clone(reply));
        thread::Builder::new().spawn(move || serving.serve(&reply))?;
        all.push(one);
    }
    for next in all.iter().cycle() {
        next.add(listening.accept(None)?)?;
    }
    Ok(())
}

impl Loop {
    fn add(&self, socket: Socket) -> io::Result<()> {
        let mut conns = self.conns.lock().expect("no loop has panicked");
        let data = EventData::new_u64(conns.len() as u64);
        epoll::add(&self.epoll, &socket, data, EventFlags::IN)?;
        conns.push(Some(Conn {
            socket,
            requests: Requests::default(),
            kept: Vec::new(),
        }));
        Ok(())
    }

    fn serve(&self, reply: &[u8]) -> io::Result<()> {
        let mut buffer = Buffer::new(RECEIVE_BYTES);
        let mut events = Vec::with_capacity(EVENTS);
        loop {
            events.clear();
            epoll::wait(
                &self.epoll,
                rustix::buffer::spare_capacity(&mut events),
                None,
            )?;
            let mut conns = self.conns.lock().expect("no loop has panicked");
            for event in &events {
                let conn = &mut conns[event.data.u64() as usize];
                // A closed connection is not an error.
                if !conn
                    .as_mut()
                    .is_some_and(|conn| conn.reply(&mut buffer, reply).unwrap_or(false))
                {
                    *conn = None;
                }
            }
        }
    }
}

impl Conn {
    /// Replies to the received requests. Returns false at the end of the connection.
    fn reply(&mut self, buffer: &mut Buffer, reply: &[u8]) -> io::Result<bool> {
        let kept = self.kept.len();
        debug_assert!(kept < HEAD_BYTES);
        buffer[..kept].copy_from_slice(&self.kept);
        let received = self.socket.read(&mut buffer[kept..])?;
        let (used, mut owed_bytes) = self.requests.take(&buffer[..kept + received]);
        self.kept.clear();
        self.kept.extend_from_slice(&buffer[used..kept + received]);
        while owed_bytes > 0 {
            let part = owed_bytes.min(REPLY_BYTES as u64);
            self.socket.write_all(&reply[..part as usize])?;
            owed_bytes -= part;
        }
        Ok(received > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::raw_request::head;
    use crate::socket::Address;

    #[test]
    fn connections_of_one_loop_are_served_in_turn() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::Tcp(listener.local_addr().unwrap());
        let reply: Arc<[u8]> = vec![0xa5; REPLY_BYTES].into();
        thread::spawn(move || accept(&Listening::Tcp(listener), 2, &reply));
        let mut sockets: Vec<Socket> = (0..5)
            .map(|_| Socket::connect(&address, None).unwrap())
            .collect();
        let request = [&head(3, 100)[..], b"abc"].concat();
        // The request arrives in two parts, and the first one ends within the head.
        for socket in &mut sockets {
            socket.write_all(&request[..5]).unwrap();
        }
        for socket in sockets.iter_mut().rev() {
            socket.write_all(&request[5..]).unwrap();
            socket.write_all(&request).unwrap();
            let mut replies = [0; 200];
            socket.read_exact(&mut replies).unwrap();
            assert_eq!(replies, [0xa5; 200]);
        }
    }
}
