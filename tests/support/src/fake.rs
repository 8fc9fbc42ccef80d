//! A server whose faults the test scripts.
//!
//! It has plain memory and stores the replies of sessions. For each request for memory, the script
//! decides what happens. Leaves out secrets, TLS, the Unix socket and progress records.

use std::collections::HashMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use mcomp_net::{
    Endpoint, Listener, ReceiveBuffer, Rejection, Stream, begin_frame, error_frame, finish_frame,
};
use mcomp_wire::control::{self, Hello, Introduction, Welcome, features};
use mcomp_wire::meta::{MembersReport, QueryResult};
use mcomp_wire::replica::RetryId;
use mcomp_wire::{
    AtomicReply, BLOCK_SIZE, Header, Kind, Mismatch, Request, Status, emit_reply_item, flags,
    limits,
};
use parking_lot::Mutex;
use uuid::Uuid;

/// Treatment of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Execute it and reply.
    Serve,
    /// Close the connection without executing it.
    CloseBefore,
    /// Execute it, store the reply, and close the connection.
    CloseAfter,
    /// Report that the server stops and has not executed it, close the connection, and forget all
    /// sessions.
    Stop,
    /// Execute it and never reply.
    NoReply,
    /// Reject it.
    Reject(Status),
    /// Return its stored reply, or else MOVED, as the closed source of a move does.
    Moved,
    /// Reject each item of a batch.
    RejectItems(Status),
    /// Execute it, and reply with another request id.
    WrongId,
    /// Execute it, and omit the last byte of the reply.
    Truncate,
}

/// Treatment of a HELLO.
#[derive(Clone, Debug)]
pub enum Handshake {
    /// Reply with a WELCOME.
    Accept,
    /// Reject it, and close the connection.
    Reject(Status),
    /// Send these bytes, and close the connection.
    Send(Vec<u8>),
}

/// Position of the kind in a frame.
const KIND_AT: usize = 5;

type Script = Box<dyn FnMut(&Header) -> Act + Send>;

/// A running fake server. Dropping it closes all connections and waits for its threads.
pub struct FakeServer {
    /// State that a script can share.
    pub state: Arc<FakeState>,
    accept: Option<JoinHandle<()>>,
}

/// Memory, sessions and counters of a fake server.
pub struct FakeState {
    listener: Listener,
    /// Address on which it listens.
    pub address: String,
    /// Bytes of memory.
    pub k: u64,
    /// Incarnation in the next WELCOME.
    pub incarnation: AtomicU64,
    /// Requests with another restore epoch are rejected.
    pub restore_epoch: AtomicU64,
    /// Number of accepted handshakes.
    pub handshakes: AtomicU64,
    /// Number of SETTLE requests. They always succeed, because no request is ever delayed.
    pub settlements: AtomicU64,
    handshake: Handshake,
    // No thread holds two of these locks.
    /// Retry ids of all requests, in order. They have no effect.
    pub retry_ids: Mutex<Vec<RetryId>>,
    /// Id of its cluster, and its list of servers. Without them, it is no seed.
    pub list: Mutex<Option<(u64, MembersReport)>>,
    memory: Mutex<Vec<u8>>,
    sessions: Mutex<HashMap<Uuid, HashMap<u64, Vec<u8>>>>,
    script: Mutex<Script>,
    streams: Mutex<Vec<Stream>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl FakeServer {
    /// Starts a server with this many blocks at a free port. It serves all requests until there is
    /// a script.
    pub fn start(blocks: u64) -> FakeServer {
        FakeServer::start_at("127.0.0.1:0", blocks, Handshake::Accept)
    }

    /// Like [`FakeServer::start`], with a given address and handshake.
    pub fn start_at(address: &str, blocks: u64, handshake: Handshake) -> FakeServer {
        let bound = Listener::bind(&Endpoint::Tcp(address.to_owned()));
        let listener = bound.unwrap_or_else(|error| panic!("cannot listen on {address}: {error}"));
        let address = listener.tcp_address().unwrap().to_string();
        let k = blocks * BLOCK_SIZE;
        let state = Arc::new(FakeState {
            listener,
            address,
            k,
            incarnation: AtomicU64::new(1),
            restore_epoch: AtomicU64::new(1),
            handshakes: AtomicU64::new(0),
            settlements: AtomicU64::new(0),
            handshake,
            retry_ids: Mutex::default(),
            list: Mutex::default(),
            memory: Mutex::new(vec![0; k as usize]),
            sessions: Mutex::default(),
            script: Mutex::new(Box::new(|_| Act::Serve)),
            streams: Mutex::default(),
            threads: Mutex::default(),
        });
        let of_thread = Arc::clone(&state);
        let accept = std::thread::spawn(move || of_thread.accept());
        FakeServer {
            state,
            accept: Some(accept),
        }
    }

    /// Sets the script for all further requests for memory.
    pub fn script(&self, script: impl FnMut(&Header) -> Act + Send + 'static) {
        *self.state.script.lock() = Box::new(script);
    }

    /// Applies `act` to the next request for memory, and serves the others.
    pub fn once(&self, act: Act) {
        let mut next = Some(act);
        self.script(move |_| next.take().unwrap_or(Act::Serve));
    }

    /// Simulates a restart: closes all connections, forgets all sessions, and has a new
    /// incarnation.
    pub fn restart(&self) {
        self.state.incarnation.fetch_add(1, Ordering::Relaxed);
        self.state.sessions.lock().clear();
        for stream in self.state.streams.lock().drain(..) {
            stream.shutdown();
        }
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.state.listener.close();
        self.accept.take().unwrap().join().unwrap();
        for stream in self.state.streams.lock().drain(..) {
            stream.shutdown();
        }
        let threads = std::mem::take(&mut *self.state.threads.lock());
        for thread in threads {
            thread.join().unwrap();
        }
        // A script may hold this state in an `Arc`, which would keep both alive forever.
        let script = std::mem::replace(&mut *self.state.script.lock(), Box::new(|_| Act::Serve));
        drop(script);
    }
}

impl FakeState {
    fn accept(self: Arc<FakeState>) {
        while let Ok(stream) = self.listener.accept() {
            self.streams.lock().push(stream.handle());
            let state = Arc::clone(&self);
            self.threads
                .lock()
                .push(std::thread::spawn(move || state.serve(stream)));
        }
    }

    fn serve(&self, mut stream: Stream) {
        let mut received = ReceiveBuffer::new(limits::MAX_BODY);
        let mut session = Uuid::nil();
        loop {
            let frame = match received.take().unwrap() {
                Some(frame) => frame,
                None => match received.fill(&mut stream) {
                    Ok(0) | Err(_) => return,
                    Ok(_) => continue,
                },
            };
            let (header, body) = (frame.header, received.body(&frame));
            let reply = match Kind::from_wire(header.kind).unwrap() {
                Kind::Bye => return,
                Kind::Hello => match &self.handshake {
                    Handshake::Accept => self.shake_hands(header, body, &mut session),
                    Handshake::Reject(Status::WrongCluster) => {
                        let mut out = Vec::new();
                        Rejection::wrong_cluster(Mismatch::Cluster, "by script".into())
                            .emit(&mut out, header);
                        return send_last(stream, &out);
                    }
                    Handshake::Reject(status) => {
                        return send_last(stream, &rejection(header, *status));
                    }
                    Handshake::Send(bytes) => return send_last(stream, bytes),
                },
                Kind::Settle => {
                    self.settlements.fetch_add(1, Ordering::Relaxed);
                    self::frame(header, &[])
                }
                Kind::Query if self.list.lock().is_some() => self.send_list(header),
                _ => match self.reply(header, body, session) {
                    Some(reply) => reply,
                    None => return stream.shutdown(),
                },
            };
            if stream.write_all(&reply).is_err() {
                return;
            }
            // An error frame is the last one of a connection.
            if reply.get(KIND_AT) == Some(&(Kind::Error as u8)) {
                return stream.shutdown();
            }
        }
    }

    fn shake_hands(&self, header: Header, body: &[u8], session: &mut Uuid) -> Vec<u8> {
        self.handshakes.fetch_add(1, Ordering::Relaxed);
        let hello: Hello = control::decode(body).unwrap();
        *session = hello.session;
        let welcome = Welcome {
            server: hello.server,
            block_size: BLOCK_SIZE as u32,
            restore_epoch: self.restore_epoch.load(Ordering::Relaxed),
            incarnation: self.incarnation.load(Ordering::Relaxed),
            segment: Uuid::nil(),
            features: hello.features
                & !(features::STAGING | features::PROGRESS | features::ON_DEMAND),
            resumed: self.sessions.lock().contains_key(session),
            cluster: self.name_cluster(&hello),
        };
        frame(header, &control::encode(&welcome))
    }

    fn name_cluster(&self, hello: &Hello) -> Vec<u8> {
        let Some((id, report)) = &*self.list.lock() else {
            return Vec::new();
        };
        let introduction = Introduction {
            cluster: hello.cluster.clone(),
            k: self.k,
            replicas: 1,
            address: self.address.clone(),
        };
        [
            &id.to_le_bytes()[..],
            &report.address_checksum().to_le_bytes(),
            &control::encode(&introduction),
        ]
        .concat()
    }

    fn send_list(&self, header: Header) -> Vec<u8> {
        let (_, report) = self.list.lock().clone().unwrap();
        frame(header, &control::encode(&QueryResult::Members(report)))
    }

    /// Returns the bytes to send, or `None` to close the connection.
    fn reply(&self, header: Header, mut body: &[u8], session: Uuid) -> Option<Vec<u8>> {
        if header.flags & flags::RETRY_ID != 0 {
            let (retry_id, rest) = RetryId::parse(body).unwrap();
            self.retry_ids.lock().push(retry_id);
            body = rest;
        }
        let restore_epoch = self.restore_epoch.load(Ordering::Relaxed);
        let act = (self.script.lock())(&header);
        if header.restore_epoch != restore_epoch {
            return Some(rejection(header, Status::StaleEpoch));
        }
        let known = self
            .sessions
            .lock()
            .get(&session)
            .and_then(|replies| replies.get(&header.request_id).cloned());
        match act {
            Act::CloseBefore => return None,
            Act::Reject(status) => return Some(rejection(header, status)),
            Act::Moved if known.is_none() => return Some(rejection(header, Status::Moved)),
            Act::Stop => {
                self.incarnation.fetch_add(1, Ordering::Relaxed);
                self.sessions.lock().clear();
                return Some(rejection(Header::default(), Status::Stopping));
            }
            _ => {}
        }
        let request = Request::parse(header.kind, body).unwrap();
        if let (Act::RejectItems(status), Request::Batch(batch)) = (act, &request) {
            let mut items = Vec::new();
            for item in batch.requests() {
                emit_reply_item(item.kind(), &mut items, |_| status);
            }
            return Some(frame(header, &items));
        }
        let reply = known.unwrap_or_else(|| self.execute(&request));
        if request.modifies() {
            self.sessions
                .lock()
                .entry(session)
                .or_default()
                .insert(header.request_id, reply.clone());
        }
        match act {
            Act::CloseAfter => None,
            Act::NoReply => Some(Vec::new()),
            Act::WrongId => Some(frame(
                Header {
                    request_id: header.request_id + 1,
                    ..header
                },
                &reply,
            )),
            Act::Truncate => Some(frame(
                header,
                reply.split_last().map_or(&[], |(_, rest)| rest),
            )),
            _ => Some(frame(header, &reply)),
        }
    }

    /// Position of an address. Addresses wrap around at k, so this can be any server of a cluster.
    fn at(&self, addr: u64) -> usize {
        (addr % self.k) as usize
    }

    fn execute(&self, request: &Request<'_>) -> Vec<u8> {
        let mut memory = self.memory.lock();
        match *request {
            Request::Read { addr, len } => memory[self.at(addr)..][..len as usize].to_vec(),
            Request::Write { addr, data } => {
                memory[self.at(addr)..][..data.len()].copy_from_slice(data);
                Vec::new()
            }
            Request::WriteV(_, mut data) => {
                for (addr, len) in request.access().writes.iter() {
                    let bytes = data.split_off(..len as usize).unwrap();
                    memory[self.at(addr)..][..bytes.len()].copy_from_slice(bytes);
                }
                Vec::new()
            }
            Request::Fill { addr, len, byte } => {
                memory[self.at(addr)..][..len as usize].fill(byte);
                Vec::new()
            }
            Request::Atomic {
                addr,
                op,
                operand,
                expected,
            } => {
                let word = &mut memory[self.at(addr)..][..8];
                let previous = u64::from_le_bytes((&*word).try_into().unwrap());
                let new = op.apply(previous, operand, expected);
                word.copy_from_slice(&new.unwrap_or(previous).to_le_bytes());
                AtomicReply {
                    previous,
                    applied: new.is_some(),
                }
                .emit()
                .to_vec()
            }
            Request::Batch(batch) => {
                drop(memory);
                let mut out = Vec::new();
                for request in batch.requests() {
                    emit_reply_item(request.kind(), &mut out, |out| {
                        out.extend(self.execute(&request));
                        Status::Ok
                    });
                }
                out
            }
            ref other => panic!("the fake server does not support {other:?}"),
        }
    }
}

/// Sends bytes, and closes the connection.
fn send_last(mut stream: Stream, bytes: &[u8]) {
    // The client may have closed it first.
    let _ = stream.write_all(bytes);
    stream.shutdown();
}

fn frame(header: Header, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let at = begin_frame(&mut out);
    out.extend_from_slice(body);
    finish_frame(
        &mut out,
        at,
        Header {
            flags: flags::REPLY,
            body_crc: 0,
            ..header
        },
        false,
    );
    out
}

fn rejection(header: Header, status: Status) -> Vec<u8> {
    let mut out = Vec::new();
    error_frame(
        &mut out,
        header.kind,
        header.request_id,
        status,
        "by script",
    );
    out
}
