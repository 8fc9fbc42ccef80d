//! The minimum work of a client that uses a majority: it sends requests to three raw servers and
//! waits for two replies.
//!
//! A get requests the bytes from one server, in turn, and a word from the two others, such as the
//! number of their last write. It ends with the bytes and one word. A put has two rounds, as a
//! register with several writers needs: it requests the word from all servers, and then sends them
//! the bytes. Late replies are received during the next round. Nothing is numbered, stored or
//! compared.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::bench::{Bench, System};
use crate::case::{Group, size_word};
use crate::measure;
use crate::peer::{Conn, Op};
use crate::placement::Placement;
use crate::process::Process;
use crate::raw::Raw;
use crate::raw_request::head;
use crate::replicas::{Case, Pair, REPLICATED, SIZE_BYTES, connect};
use crate::result::{CaseResult, Unit};
use crate::socket::Address;

/// Name of its rows.
pub(crate) const MAJORITY: &str = "raw majority";

const SERVERS: usize = super::SERVERS as usize;
/// Length of a reply without the bytes.
const WORD_BYTES: usize = 8;
/// Timeout of a reply. The case fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(bench: &mut Bench, pair: &Pair, case: &Case) -> anyhow::Result<()> {
    bench.cores.enter_client(Placement::Free)?;
    let servers = RawServers::start(bench)?;
    let (mut majority, pids) = (servers.connect(case.op, SIZE_BYTES)?, servers.pids());
    let measure = move |window| measure::trips(&mut majority, &pids, window);
    let mut systems: Vec<System<'_>> = vec![(MAJORITY.to_owned(), Box::new(measure))];
    if bench.wants_system(REPLICATED) {
        let servers = &pair.replicated;
        let mut conns = connect(servers, case.op, SIZE_BYTES, 1)?;
        let pids = servers.pids();
        let measure = move |window| measure::trips(conns[0].as_mut(), &pids, window);
        systems.push((REPLICATED.to_owned(), Box::new(measure)));
    }
    let rows = bench.interleave_trips(case.id, systems)?;
    let title = format!(
        "{} {} of a majority, 1 client, p50",
        case.op.word(),
        size_word(SIZE_BYTES)
    );
    let (group, id, placement, unit) = (
        Group::Replicas,
        case.id.to_owned(),
        Placement::Free,
        Unit::Microseconds,
    );
    let mut result = CaseResult {
        group,
        id,
        title,
        placement,
        unit,
        rows,
    };
    result.compare(|_| Some(MAJORITY.to_owned()));
    bench.keep(result);
    Ok(())
}

/// Raw servers, which store nothing.
pub(super) struct RawServers {
    addresses: Vec<SocketAddr>,
    processes: Vec<Process>,
}

impl RawServers {
    pub(super) fn start(bench: &Bench) -> anyhow::Result<RawServers> {
        let mut servers = RawServers {
            addresses: Vec::new(),
            processes: Vec::new(),
        };
        for _ in 0..SERVERS {
            let address = bench.scratch.free_address()?;
            servers.processes.push(Raw::server(
                &bench.scratch,
                &[Address::Tcp(address)],
                None,
                None,
            )?);
            servers.addresses.push(address);
        }
        Ok(servers)
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Process::pid).collect()
    }

    /// Makes a client for gets or puts of this length.
    pub(super) fn connect(&self, op: Op, size_bytes: usize) -> anyhow::Result<Majority> {
        Majority::connect(&self.addresses, op, size_bytes)
    }
}

/// A client with one connection to each server.
pub(super) struct Majority {
    op: Op,
    sockets: Vec<TcpStream>,
    /// Bytes that each server still has to send, including those of earlier calls.
    owed_bytes: [usize; SERVERS],
    /// Server from which the next get requests the bytes.
    first: usize,
    size_bytes: usize,
    /// Request for the bytes, or with the bytes.
    long: Vec<u8>,
    /// Request for a word.
    short: Vec<u8>,
    buffer: Vec<u8>,
}

impl Majority {
    fn connect(addresses: &[SocketAddr], op: Op, size_bytes: usize) -> anyhow::Result<Majority> {
        let connect = |address: &SocketAddr| {
            let socket: TcpStream = crate::socket::connect(&(*address).into())?;
            socket.set_nodelay(true)?;
            socket.set_write_timeout(Some(TIMEOUT))?;
            Ok(socket)
        };
        let sockets = addresses
            .iter()
            .map(connect)
            .collect::<anyhow::Result<_>>()?;
        let short = head(0, WORD_BYTES).to_vec();
        let long = match op {
            Op::Get => head(0, size_bytes).to_vec(),
            _ => [&head(size_bytes, WORD_BYTES)[..], &vec![0x5a; size_bytes]].concat(),
        };
        let (owed_bytes, buffer) = ([0; SERVERS], vec![0; size_bytes]);
        Ok(Majority {
            op,
            sockets,
            owed_bytes,
            first: 0,
            size_bytes,
            long,
            short,
            buffer,
        })
    }

    /// Sends a request to all servers, to some with or for the bytes, and waits for a majority.
    fn round(&mut self, is_long: impl Fn(usize) -> bool) -> anyhow::Result<()> {
        for at in 0..SERVERS {
            let request = if is_long(at) { &self.long } else { &self.short };
            (&self.sockets[at]).write_all(request)?;
            self.owed_bytes[at] += if is_long(at) && self.op == Op::Get {
                self.size_bytes
            } else {
                WORD_BYTES
            };
        }
        while !self.has_majority() {
            self.receive()?;
        }
        Ok(())
    }

    fn has_majority(&self) -> bool {
        let replied = self.owed_bytes.iter().filter(|owed| **owed == 0).count();
        replied > SERVERS / 2 && (self.op != Op::Get || self.owed_bytes[self.first] == 0)
    }

    /// Waits for data, and receives it.
    fn receive(&mut self) -> anyhow::Result<()> {
        let timeout = Timespec::try_from(TIMEOUT)?;
        // A socket without expected data returns nothing, and polling it costs little.
        let mut fds: [PollFd<'_>; SERVERS] =
            std::array::from_fn(|at| PollFd::new(&self.sockets[at], PollFlags::IN));
        ensure!(
            poll(&mut fds, Some(&timeout))? > 0,
            "the raw servers do not answer"
        );
        let has_more = fds.map(|fd| !fd.revents().is_empty());
        for at in (0..SERVERS).filter(|at| has_more[*at]) {
            let room = self.owed_bytes[at].min(self.buffer.len());
            let received = (&self.sockets[at]).read(&mut self.buffer[..room])?;
            ensure!(received > 0, "a raw server closed the connection");
            self.owed_bytes[at] -= received;
        }
        Ok(())
    }
}

impl Conn for Majority {
    fn run(&mut self) -> anyhow::Result<()> {
        self.first = (self.first + 1) % SERVERS;
        let first = self.first;
        if self.op == Op::Get {
            return self.round(|at| at == first);
        }
        self.round(|_| false)?;
        self.round(|_| true)
    }
}
