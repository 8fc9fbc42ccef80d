//! A fake server that gives the replies that a test needs, so that a client can meet every error of the protocol.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use mcomp_net::{ReceiveBuffer, error_frame};
use mcomp_wire::control::{self, Hello, Welcome};
use mcomp_wire::{BLOCK_SIZE, Header, Kind, Status, flags, limits};

use crate::harness::{TIMEOUT, wait_until};

/// How the fake server replies.
#[derive(Clone, Debug)]
pub(crate) enum FakeReply {
    /// With these bytes, whatever the request is.
    Bytes(Vec<u8>),
    /// With an error to the handshake.
    AtHandshake(Status),
    /// With a valid handshake, and with an error to every request.
    AtRequest(Status),
}

/// A fake server that listens until it is dropped.
#[derive(Debug)]
pub(crate) struct Fake {
    address: String,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Fake {
    pub(crate) fn listen(address: String, reply: FakeReply) -> Fake {
        let listener = bind(&address);
        let stop = Arc::new(AtomicBool::new(false));
        let is_over = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if is_over.load(Ordering::Relaxed) {
                    return;
                }
                // The client may close the connection early.
                let _ = stream.map(|stream| serve(stream, &reply));
            }
        });
        Fake { address, stop, thread: Some(thread) }
    }
}

/// Binds the address of the test. A child process that another test starts at this moment may hold the socket of an
/// earlier fake server until its `exec`.
fn bind(address: &str) -> TcpListener {
    let mut bound = None;
    wait_until("the address of the fake is free", || {
        bound = TcpListener::bind(address).ok();
        bound.is_some()
    });
    bound.expect("that was waited for")
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(&self.address);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn serve(mut stream: TcpStream, reply: &FakeReply) -> std::io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut inbox = ReceiveBuffer::new(limits::MAX_BODY);
    let Some((header, body)) = next(&mut stream, &mut inbox) else { return Ok(()) };
    match reply {
        FakeReply::Bytes(bytes) => return stream.write_all(bytes),
        FakeReply::AtHandshake(status) => return stream.write_all(&error_reply(&header, *status)),
        FakeReply::AtRequest(_) => stream.write_all(&welcome(&header, &body))?,
    }
    let FakeReply::AtRequest(status) = reply else { unreachable!("the other cases have returned") };
    while let Some((header, _)) = next(&mut stream, &mut inbox) {
        stream.write_all(&error_reply(&header, *status))?;
    }
    Ok(())
}

fn next(stream: &mut impl Read, inbox: &mut ReceiveBuffer) -> Option<(Header, Vec<u8>)> {
    loop {
        if let Some(received) = inbox.take().ok()? {
            return Some((received.header, inbox.body(&received).to_vec()));
        }
        if inbox.fill(stream).ok()? == 0 {
            return None;
        }
    }
}

fn error_reply(header: &Header, status: Status) -> Vec<u8> {
    let mut frame = Vec::new();
    error_frame(&mut frame, header.kind, header.request_id, status, "as the test needs");
    frame
}

fn welcome(header: &Header, hello: &[u8]) -> Vec<u8> {
    let hello: Hello = control::decode(hello).expect("a client begins with a hello");
    let body = control::encode(&Welcome {
        server: hello.server,
        block_size: BLOCK_SIZE as u32,
        restore_epoch: 1,
        incarnation: 1,
        segment: Default::default(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    });
    let (request_id, flags) = (header.request_id, flags::ANSWER);
    let header = Header { kind: Kind::Hello as u8, flags, request_id, restore_epoch: 1, ..Header::default() };
    [&header.for_body(&body, false).emit(), body.as_slice()].concat()
}
