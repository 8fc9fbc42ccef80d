//! Raw server: the limit of a thread for each connection with blocking sockets.
//!
//! The server drops the payload of a request ([`crate::raw_request`]), and sends as many bytes as
//! the request says. It replies to all requests of a receive in one write. It checks nothing, and
//! allocates no memory by a received length. Only `mcomp-bench` starts it, on loopback addresses.
//!
//! With a memory of its own, replies come from it and payloads go into it, in sequence. This is the
//! limit of a server with memory, because the data is not always in the cache.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::Context;

use crate::buffer::Buffer;
use crate::raw_loops;
use crate::raw_request::{HEAD_BYTES, REPLY_BYTES, Requests};
use crate::socket::{Address, Listening, Socket};

/// A receive can return a whole request of the largest measured size.
const RECEIVE_BYTES: usize = (1 << 20) + HEAD_BYTES;

/// Source of replies, and target of payloads.
#[derive(Clone)]
enum Store {
    /// Always the same bytes; payloads are dropped.
    Nothing(Arc<[u8]>),
    /// A memory. Each connection locks it until its end, so there should be only one.
    Memory(Arc<Mutex<Buffer>>),
}

/// Serves on all addresses until the process ends. With `loops`, the connections share that many
/// threads.
pub(crate) fn run(
    addresses: &[Address],
    buffer_bytes: Option<usize>,
    memory_bytes: Option<usize>,
    loops: Option<usize>,
) -> anyhow::Result<()> {
    let listening: Vec<Listening> = addresses
        .iter()
        .map(|address| {
            Listening::bind(address).with_context(|| format!("cannot listen on {address}"))
        })
        .collect::<anyhow::Result<_>>()?;
    // Zeros would come from one shared page of the kernel, and would be faster than real memory.
    let store = match memory_bytes {
        None => Store::Nothing(vec![0xa5; REPLY_BYTES].into()),
        Some(bytes) => {
            let mut memory = Buffer::new(bytes.max(REPLY_BYTES));
            memory.fill(0xa5);
            Store::Memory(Arc::new(Mutex::new(memory)))
        }
    };
    println!("ready");
    let acceptors: Vec<_> = listening
        .into_iter()
        .map(|listening| {
            let store = store.clone();
            thread::spawn(move || match (&store, loops) {
                (Store::Nothing(reply), Some(loops)) => raw_loops::accept(&listening, loops, reply),
                _ => accept(listening, buffer_bytes, &store),
            })
        })
        .collect();
    for acceptor in acceptors {
        let ended = acceptor
            .join()
            .map_err(|_| anyhow::anyhow!("an accepting thread panicked"))?;
        // There are no more descriptors or threads. Existing connections are served, and new ones
        // are refused.
        eprintln!("accepts no more: {:?}", ended.err());
    }
    loop {
        thread::park();
    }
}

/// Accepts connections until an error, and then closes the socket.
fn accept(listening: Listening, buffer_bytes: Option<usize>, store: &Store) -> io::Result<()> {
    loop {
        let socket = listening.accept(buffer_bytes)?;
        let store = store.clone();
        let serve = move || match store {
            Store::Nothing(reply) => serve(socket, &reply),
            Store::Memory(memory) => serve_memory(
                socket,
                &mut memory.lock().expect("no connection has panicked"),
            ),
        };
        // A client that leaves is no error.
        thread::Builder::new().stack_size(64 << 10).spawn(serve)?;
    }
}

/// Serves requests that arrive one at a time.
fn serve_memory(mut socket: Socket, memory: &mut [u8]) -> io::Result<()> {
    let mut request = [0; HEAD_BYTES];
    let mut at = 0;
    loop {
        if let Err(error) = socket.read_exact(&mut request) {
            return if error.kind() == io::ErrorKind::UnexpectedEof {
                Ok(())
            } else {
                Err(error)
            };
        }
        let word = |at: usize| {
            u32::from_le_bytes([
                request[at],
                request[at + 1],
                request[at + 2],
                request[at + 3],
            ])
        };
        let (mut payload_left, mut owed_left) = (word(0) as usize, word(4) as usize);
        while payload_left > 0 {
            let end = memory.len().min(at + payload_left);
            let received = socket.read(&mut memory[at..end])?;
            if received == 0 {
                return Ok(());
            }
            payload_left -= received;
            at = (at + received) % memory.len();
        }
        while owed_left > 0 {
            let end = memory.len().min(at + owed_left.min(REPLY_BYTES));
            socket.write_all(&memory[at..end])?;
            owed_left -= end - at;
            at = end % memory.len();
        }
    }
}

fn serve(mut socket: Socket, reply: &[u8]) -> io::Result<()> {
    let mut buffer = Buffer::new(RECEIVE_BYTES);
    let mut requests = Requests::default();
    let mut kept = 0;
    loop {
        let received = socket.read(&mut buffer[kept..])?;
        if received == 0 {
            return Ok(());
        }
        let end = kept + received;
        let (used, mut owed_bytes) = requests.take(&buffer[..end]);
        buffer.copy_within(used..end, 0);
        kept = end - used;
        while owed_bytes > 0 {
            let part = owed_bytes.min(reply.len() as u64);
            socket.write_all(&reply[..part as usize])?;
            owed_bytes -= part;
        }
    }
}
