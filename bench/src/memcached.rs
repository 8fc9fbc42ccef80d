//! memcached with its text protocol. It listens on TCP or on a Unix socket, so each transport has a
//! process of its own.

use std::path::Path;

use anyhow::Context;

use crate::limits;
use crate::peer::{Conn, Op, Peer, Transport, Work};
use crate::process::Process;
use crate::scratch::Scratch;
use crate::script::{Reply, Scripted};
use crate::socket::Address;

/// A server with a transport.
#[derive(Debug)]
pub(crate) struct Memcached {
    process: Process,
    address: Address,
}

impl Memcached {
    /// Starts a server for each transport.
    pub(crate) fn start(scratch: &Scratch, program: &Path) -> anyhow::Result<Vec<Box<dyn Peer>>> {
        let tcp = scratch.free_address()?;
        let socket = scratch.path(&format!("{}.sock", scratch.unique("memcached")));
        let on_tcp = [
            "-l".to_owned(),
            tcp.ip().to_string(),
            "-p".to_owned(),
            tcp.port().to_string(),
        ];
        let on_unix = ["-s".to_owned(), socket.to_string_lossy().into_owned()];
        let addresses = [
            (on_tcp.to_vec(), Address::Tcp(tcp)),
            (on_unix.to_vec(), Address::Path(socket)),
        ];
        addresses
            .into_iter()
            .map(|(args, address)| Memcached::start_one(scratch, program, args, address))
            .collect()
    }

    fn start_one(
        scratch: &Scratch,
        program: &Path,
        mut args: Vec<String>,
        address: Address,
    ) -> anyhow::Result<Box<dyn Peer>> {
        // It needs a few files of its own, and does not start if the limit is too low.
        let connections = limits::open_files()
            .saturating_sub(128)
            .clamp(1, limits::ADMITTED_CONNECTIONS as u64);
        // Enough for values of 1 MiB with their keys, and for the largest case.
        args.extend(["-I", "2m", "-m", "256", "-c", &connections.to_string()].map(str::to_owned));
        if rustix::process::geteuid().is_root() {
            // It runs as root only with this option.
            args.extend(["-u", "root"].map(str::to_owned));
        }
        let process = Process::start(scratch, "memcached", program, &args)?;
        process.await_connection(&address)?;
        Ok(Box::new(Memcached { process, address }))
    }
}

impl Peer for Memcached {
    fn name(&self) -> &str {
        "memcached"
    }

    fn transport(&self) -> Transport {
        self.address.transport()
    }

    fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn does(&self, op: Op) -> bool {
        matches!(op, Op::Get | Op::Set | Op::Add)
    }

    fn connect(&self, work: Work) -> anyhow::Result<Box<dyn Conn>> {
        let key = format!("key:{}", work.lane);
        let prepare = match work.op {
            Op::Get => Some(set(&key, &"v".repeat(work.size_bytes))),
            Op::Add => Some(set("counter", "0")),
            _ => None,
        };
        if let Some((request, reply)) = prepare {
            let mut once = Scripted::connect(&self.address, request, reply, None)?;
            once.run().context("cannot set the value to be used")?;
        }
        let (request, reply) = match work.op {
            Op::Get => get(&key, work.size_bytes),
            Op::Set => set(&key, &"v".repeat(work.size_bytes)),
            Op::Add | Op::Exchange | Op::Connect => {
                (b"incr counter 1\r\n".to_vec(), Reply::Lines(1))
            }
        };
        let reply = match reply {
            Reply::Bytes { count, begin } => Reply::Bytes {
                count: count * work.depth,
                begin,
            },
            Reply::Lines(count) => Reply::Lines(count * work.depth),
        };
        Ok(Box::new(Scripted::connect(
            &self.address,
            request.repeat(work.depth),
            reply,
            None,
        )?))
    }
}

fn set(key: &str, value: &str) -> (Vec<u8>, Reply) {
    let stored = b"STORED\r\n".to_vec();
    let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len()).into_bytes();
    (
        request,
        Reply::Bytes {
            count: stored.len(),
            begin: stored,
        },
    )
}

fn get(key: &str, size_bytes: usize) -> (Vec<u8>, Reply) {
    let begin = format!("VALUE {key} 0 {size_bytes}\r\n").into_bytes();
    let count = begin.len() + size_bytes + "\r\nEND\r\n".len();
    (
        format!("get {key}\r\n").into_bytes(),
        Reply::Bytes { count, begin },
    )
}
