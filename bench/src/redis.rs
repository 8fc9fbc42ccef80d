//! Redis and Valkey with their protocol (RESP): plain keys, and ranges of one large value.
//!
//! Programs mostly use plain keys. GETRANGE and SETRANGE of one value are comparable to mcomp,
//! which has bytes at addresses.

mod tls;

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context;
use rustls::ClientConfig;

use crate::limits::ADMITTED_CONNECTIONS;
use crate::peer::{Conn, Op, Peer, REDIS_TLS_NAME, Transport, Work};
use crate::process::Process;
use crate::scratch::Scratch;
use crate::script::{Reply, Scripted};
use crate::socket::Address;

/// Size of the large value: enough for all connections of the largest case.
const BIG_BYTES: usize = 16 << 20;

/// Key of the large value.
const BIG: &str = "big";

/// A server with a transport and a way of using it.
#[derive(Debug)]
pub(crate) struct Redis {
    name: String,
    process: Rc<Process>,
    address: Address,
    ranges: bool,
    /// The client's TLS settings, if the server expects TLS.
    tls: Option<Arc<ClientConfig>>,
}

impl Redis {
    /// Starts a server, and returns all ways of using it. `name` is its name in tables.
    pub(crate) fn start(
        scratch: &Scratch,
        name: &str,
        program: &Path,
    ) -> anyhow::Result<Vec<Box<dyn Peer>>> {
        let tcp = scratch.free_address()?;
        let path = scratch.path(&format!("{}.sock", scratch.unique(name)));
        let listeners = [
            ("--port", tcp.port().to_string()),
            ("--unixsocket", path.to_string_lossy().into_owned()),
        ];
        let process = start_process(scratch, name, program, tcp, &listeners)?;
        let addresses = [Address::Tcp(tcp), Address::Path(path)];
        for address in &addresses {
            process.await_connection(address)?;
        }
        make_big_value(&addresses[0])?;
        let peer = |(address, ranges): (&Address, bool)| {
            let name = if ranges {
                format!("{name} range")
            } else {
                name.to_owned()
            };
            Box::new(Redis {
                name,
                process: Rc::clone(&process),
                address: address.clone(),
                ranges,
                tls: None,
            }) as Box<dyn Peer>
        };
        Ok(addresses
            .iter()
            .flat_map(|address| [(address, false), (address, true)])
            .map(peer)
            .collect())
    }

    /// Starts a server that accepts only TLS connections.
    pub(crate) fn start_with_tls(
        scratch: &Scratch,
        program: &Path,
    ) -> anyhow::Result<Box<dyn Peer>> {
        let tcp = scratch.free_address()?;
        let certificate = scratch.path(&scratch.unique("certificate"));
        let key = scratch.path(&scratch.unique("key"));
        tls::create_certificate(scratch, &certificate, &key)?;
        let listeners = [
            ("--port", "0".to_owned()),
            ("--tls-port", tcp.port().to_string()),
            (
                "--tls-cert-file",
                certificate.to_string_lossy().into_owned(),
            ),
            ("--tls-key-file", key.to_string_lossy().into_owned()),
            ("--tls-auth-clients", "no".to_owned()),
        ];
        let process = start_process(scratch, "Redis", program, tcp, &listeners)?;
        let address = Address::Tcp(tcp);
        process.await_connection(&address)?;
        Ok(Box::new(Redis {
            name: REDIS_TLS_NAME.to_owned(),
            process,
            address,
            ranges: false,
            tls: Some(tls::client_config(&certificate)?),
        }))
    }

    fn open(&self, request: Vec<u8>, reply: Reply) -> anyhow::Result<Box<dyn Conn>> {
        Ok(match &self.tls {
            Some(config) => Box::new(Scripted::over(
                tls::connect(&self.address, config)?,
                request,
                reply,
            )),
            None => Box::new(Scripted::connect(&self.address, request, reply, None)?),
        })
    }

    fn script(&self, work: Work) -> (Vec<u8>, Reply) {
        let value = "v".repeat(work.size_bytes);
        let key = format!("key:{}", work.lane);
        let (from, to) = (
            work.addr().to_string(),
            (work.addr() + work.size_bytes as u64 - 1).to_string(),
        );
        let bulk = || {
            let begin = format!("${}\r\n", work.size_bytes);
            (begin.len() + work.size_bytes + 2, begin)
        };
        let (request, (count, begin)) = match (work.op, self.ranges) {
            (Op::Get, false) => (resp(&["GET", &key]), bulk()),
            (Op::Get, true) => (resp(&["GETRANGE", BIG, &from, &to]), bulk()),
            (Op::Set, false) => (resp(&["SET", &key, &value]), whole("+OK\r\n".to_owned())),
            (Op::Set, true) => (
                resp(&["SETRANGE", BIG, &from, &value]),
                whole(format!(":{BIG_BYTES}\r\n")),
            ),
            (Op::Add | Op::Exchange | Op::Connect, _) => {
                return (
                    resp(&["INCR", "counter"]).repeat(work.depth),
                    Reply::Lines(work.depth),
                );
            }
        };
        (
            request.repeat(work.depth),
            Reply::Bytes {
                count: count * work.depth,
                begin: begin.into_bytes(),
            },
        )
    }
}

impl Peer for Redis {
    fn name(&self) -> &str {
        &self.name
    }

    fn transport(&self) -> Transport {
        self.address.transport()
    }

    fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn does(&self, op: Op) -> bool {
        match op {
            Op::Get | Op::Set => true,
            Op::Add => !self.ranges,
            Op::Exchange | Op::Connect => false,
        }
    }

    fn connect(&self, work: Work) -> anyhow::Result<Box<dyn Conn>> {
        let (request, reply) = self.script(work);
        if work.op == Op::Get && !self.ranges {
            // The value must exist.
            let (set, done) = self.script(Work {
                op: Op::Set,
                depth: 1,
                ..work
            });
            self.open(set, done)?
                .run()
                .context("cannot set the value to be read")?;
        }
        self.open(request, reply)
    }
}

/// Starts a server without persistence on the IP address of `tcp`. `listeners` are the flags that
/// choose its ports and sockets.
fn start_process(
    scratch: &Scratch,
    name: &str,
    program: &Path,
    tcp: SocketAddr,
    listeners: &[(&str, String)],
) -> anyhow::Result<Rc<Process>> {
    let common = [
        ("--bind", tcp.ip().to_string()),
        ("--save", String::new()),
        ("--appendonly", "no".to_owned()),
        // It reduces the number itself if the limit of open files is lower.
        ("--maxclients", ADMITTED_CONNECTIONS.to_string()),
        ("--dir", scratch.folder().to_string_lossy().into_owned()),
    ];
    let args: Vec<String> = common
        .iter()
        .chain(listeners)
        .flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()])
        .collect();
    Ok(Rc::new(Process::start(scratch, name, program, &args)?))
}

/// A reply with known contents.
fn whole(reply: String) -> (usize, String) {
    (reply.len(), reply)
}

/// Makes a value of [`BIG_BYTES`] by setting its last byte.
fn make_big_value(address: &Address) -> anyhow::Result<()> {
    let request = resp(&["SETRANGE", BIG, &(BIG_BYTES - 1).to_string(), "v"]);
    let (count, begin) = whole(format!(":{BIG_BYTES}\r\n"));
    let reply = Reply::Bytes {
        count,
        begin: begin.into_bytes(),
    };
    Scripted::connect(address, request, reply, None)?
        .run()
        .context("cannot make the value for ranges")
}

/// Encodes a command.
pub(crate) fn resp(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        let word = word.as_ref();
        request.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        request.extend_from_slice(word);
        request.extend_from_slice(b"\r\n");
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_an_array_of_counted_words() {
        assert_eq!(
            resp(&["GET", "key:0"]),
            b"*2\r\n$3\r\nGET\r\n$5\r\nkey:0\r\n"
        );
    }
}
