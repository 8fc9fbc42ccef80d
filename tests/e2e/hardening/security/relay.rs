//! Relays one TLS connection, and lets a test edit its records on the way.

use std::io::{Read, Write};
use std::sync::Mutex;
use std::thread;

use mcomp_net::{Endpoint, Listener, Stream};

use super::record_len;
use crate::harness::TIMEOUT;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    ToServer,
    ToClient,
}

/// A TLS record that is passing through the relay.
pub(super) struct Record {
    pub(super) direction: Direction,
    /// The number of earlier records in this direction.
    pub(super) index: usize,
    /// What the relay will forward. This includes the record's header.
    pub(super) bytes: Vec<u8>,
    /// Set this to close this direction after `bytes`.
    pub(super) is_last: bool,
}

pub(super) struct Relay {
    listener: Listener,
    server: Stream,
}

impl Relay {
    /// Listens on `own`, and connects to `server`. Both sockets belong to this thread's user.
    pub(super) fn new(own: &Endpoint, server: &Endpoint) -> Relay {
        Relay {
            listener: Listener::bind(own).expect("a free address"),
            server: Stream::connect(server, TIMEOUT).expect("the server listens"),
        }
    }

    /// Runs `client`, which must connect to the relay once and then disconnect, and passes each
    /// record to `edit`. When this returns, the server has closed the connection too.
    pub(super) fn run<T: Send>(
        self,
        edit: impl FnMut(&mut Record) + Send,
        client: impl FnOnce() -> T + Send,
    ) -> T {
        let edit = Mutex::new(edit);
        thread::scope(|scope| {
            let client = scope.spawn(client);
            let relay = scope.spawn(|| {
                let client = self.listener.accept().expect("the client connects");
                thread::scope(|scope| {
                    scope.spawn(|| forward(&client, &self.server, Direction::ToServer, &edit));
                    forward(&self.server, &client, Direction::ToClient, &edit);
                });
            });
            let result = client.join();
            // If the client never connected, the relay is still waiting for it.
            self.listener.close();
            relay.join().expect("the relay doesn't panic");
            result.expect("the client doesn't panic")
        })
    }
}

/// Forwards one direction until its sender closes the connection or stops using TLS.
fn forward(
    from: &Stream,
    to: &Stream,
    direction: Direction,
    edit: &Mutex<impl FnMut(&mut Record)>,
) {
    let (mut from, mut to) = (from.handle(), to.handle());
    from.set_timeout(Some(TIMEOUT)).expect("a timeout");
    for index in 0.. {
        let mut bytes = vec![0; 5];
        if from.read_exact(&mut bytes).is_err() {
            break;
        }
        let Some(len) = record_len(&bytes) else {
            break;
        };
        bytes.resize(len, 0);
        if from.read_exact(&mut bytes[5..]).is_err() {
            break;
        }
        let mut record = Record {
            direction,
            index,
            bytes,
            is_last: false,
        };
        edit.lock().expect("no panic")(&mut record);
        // This fails if either we or the receiver have already closed this direction.
        let _ = to.write_all(&record.bytes);
        if record.is_last {
            to.finish_writing();
        }
    }
    to.finish_writing();
}
