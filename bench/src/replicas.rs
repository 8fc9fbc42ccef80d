//! Replicated memory: three servers with three replicas of each block.
//!
//! It is measured beside the same servers without replicas, and beside a three-node etcd. Each call
//! of a client uses the next home server, so that all servers have the same load. The clients use
//! TCP.

mod cost;
mod rates;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;
use mcomp_client::Cluster;

use crate::bench::Bench;
use crate::peer::{Conn, Op, Transport, Work};
use crate::placement::Placement;
use crate::servers::Servers;

/// Names of the rows of replicated memory, and of the same servers without replicas.
const REPLICATED: &str = "mcomp, 3 replicas";
pub(crate) const SINGLE: &str = "mcomp, 1 replica";

const SERVERS: u32 = 3;
/// Bytes of each server.
const K_BYTES: u64 = 64 << 20;
/// Default length of an operation: a block.
const SIZE_BYTES: usize = 4096;
/// Maximum time until all servers are ready.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A case that needs two otherwise idle clusters.
struct Case {
    id: &'static str,
    op: Op,
    clients: usize,
    measure: fn(&mut Bench, &Pair, &Case) -> anyhow::Result<()>,
}

const CASES: [Case; 8] = [
    Case {
        id: "replicas/get-4KiB-1",
        op: Op::Get,
        clients: 1,
        measure: rates::run,
    },
    Case {
        id: "replicas/set-4KiB-1",
        op: Op::Set,
        clients: 1,
        measure: rates::run,
    },
    Case {
        id: "replicas/get-4KiB-64",
        op: Op::Get,
        clients: 64,
        measure: rates::run,
    },
    Case {
        id: "replicas/set-4KiB-64",
        op: Op::Set,
        clients: 64,
        measure: rates::run,
    },
    Case {
        id: "replicas/cpu-get-4KiB",
        op: Op::Get,
        clients: 1,
        measure: cost::processor_time,
    },
    Case {
        id: "replicas/cpu-set-4KiB",
        op: Op::Set,
        clients: 1,
        measure: cost::processor_time,
    },
    Case {
        id: "replicas/get-1MiB",
        op: Op::Get,
        clients: 1,
        measure: cost::bulk,
    },
    Case {
        id: "replicas/set-1MiB",
        op: Op::Set,
        clients: 1,
        measure: cost::bulk,
    },
];

/// Measures all cases. A failure is recorded, and the run continues.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    let wanted: Vec<Case> = CASES
        .into_iter()
        .filter(|case| bench.wants(case.id))
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let pair = match Pair::start(bench) {
        Ok(pair) => pair,
        Err(error) => return bench.note_failure("replicas/", Err(error)),
    };
    for case in wanted {
        let measured = (case.measure)(bench, &pair, &case);
        bench.note_failure(case.id, measured)?;
    }
    Ok(())
}

/// Three servers with replicas, and three without.
struct Pair {
    replicated: Servers,
    single: Servers,
}

impl Pair {
    fn start(bench: &Bench) -> anyhow::Result<Pair> {
        Ok(Pair {
            replicated: start(bench, 3)?,
            single: start(bench, 1)?,
        })
    }

    /// The selected clusters with the names of their rows.
    fn wanted(&self, bench: &Bench) -> Vec<(&'static str, &Servers)> {
        let both = [(SINGLE, &self.single), (REPLICATED, &self.replicated)];
        both.into_iter()
            .filter(|(name, _)| bench.wants_system(name))
            .collect()
    }
}

/// Starts servers, and waits until they are ready.
fn start(bench: &Bench, replicas: u32) -> anyhow::Result<Servers> {
    bench.cores.enter_client(Placement::Free)?;
    let servers = Servers::start_replicated(&bench.scratch, SERVERS, K_BYTES, replicas)?;
    await_serving(bench, &servers)?;
    Ok(servers)
}

/// Waits until all servers are ready.
fn await_serving(bench: &Bench, servers: &Servers) -> anyhow::Result<()> {
    let cluster = servers.client(Transport::Tcp, 1)?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let statuses = cluster.admin().statuses();
        let serving = mcomp_client::admin::ServerState::Serving;
        if statuses
            .iter()
            .all(|status| status.as_ref().is_ok_and(|status| status.state == serving))
        {
            return Ok(());
        }
        let said: Vec<String> = statuses
            .into_iter()
            .map(|status| status.map_or_else(|error| error.to_string(), |s| s.state.to_string()))
            .collect();
        bench.check_asked()?;
        if Instant::now() >= deadline {
            bail!(
                "after {} s the servers do not all serve; they say: {}",
                TIMEOUT.as_secs(),
                said.join("; ")
            );
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// A client with one connection to each server.
struct Client {
    cluster: Cluster,
    op: Op,
    /// Address on the next home server.
    addr: u64,
    buffer: Vec<u8>,
}

impl Client {
    /// Each client has its own blocks.
    fn connect(servers: &Servers, work: Work) -> anyhow::Result<Client> {
        let cluster = servers.client(Transport::Tcp, 1)?;
        Ok(Client {
            cluster,
            op: work.op,
            addr: work.addr(),
            buffer: vec![0x5a; work.size_bytes],
        })
    }
}

/// Connects several clients.
fn connect(
    servers: &Servers,
    op: Op,
    size_bytes: usize,
    clients: usize,
) -> anyhow::Result<Vec<Box<dyn Conn>>> {
    let one = |lane| {
        let mut client = Client::connect(
            servers,
            Work {
                op,
                size_bytes,
                depth: 1,
                lane,
            },
        )?;
        // Connects to all home servers before the measurement.
        (0..SERVERS).try_for_each(|_| client.run())?;
        Ok(Box::new(client) as Box<dyn Conn>)
    };
    (0..clients).map(one).collect()
}

impl Conn for Client {
    fn run(&mut self) -> anyhow::Result<()> {
        match self.op {
            Op::Get => self.cluster.read_at(self.addr, &mut self.buffer)?,
            _ => self.cluster.write_at(self.addr, &self.buffer)?,
        }
        self.addr = (self.addr + K_BYTES) % (K_BYTES * u64::from(SERVERS));
        Ok(())
    }
}
