//! Raw server: the limit of a thread for each connection with blocking sockets.
//!
//! The server drops the payload of a request ([`crate::raw_request`]), and sends as many bytes as
//! the request says. It replies to all requests of a receive in one write. It checks nothing, and
//! allocates no memory by a received length. Only `mcomp-bench` starts it, on loopback addresses.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::thread;

use anyhow::Context;

use crate::buffer::Buffer;
use crate::raw_request::{HEAD_BYTES, REPLY_BYTES, Requests};
use crate::socket::{Address, Listening, Socket};

/// A receive can return a whole request of the largest measured size.
const RECEIVE_BYTES: usize = (1 << 20) + HEAD_BYTES;

/// Serves on all addresses until the process ends.
pub(crate) fn run(addresses: &[Address], buffer_bytes: Option<usize>) -> anyhow::Result<()> {
    let listening: Vec<Listening> = addresses
        .iter()
        .map(|address| {
            Listening::bind(address).with_context(|| format!("cannot listen on {address}"))
        })
        .collect::<anyhow::Result<_>>()?;
    // Zeros would come from one shared page of the kernel, and would be faster than real memory.
    let reply: Arc<[u8]> = vec![0xa5; REPLY_BYTES].into();
    println!("ready");
    let acceptors: Vec<_> = listening
        .into_iter()
        .map(|listening| {
            let reply = Arc::clone(&reply);
            thread::spawn(move || accept(listening, buffer_bytes, &reply))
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
fn accept(listening: Listening, buffer_bytes: Option<usize>, reply: &Arc<[u8]>) -> io::Result<()> {
    loop {
        let socket = listening.accept(buffer_bytes)?;
        let reply = Arc::clone(reply);
        // A client that leaves is no error.
        thread::Builder::new()
            .stack_size(64 << 10)
            .spawn(move || serve(socket, &reply))?;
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
