//! Determines the conditions that affect the benchmark results: the transport to each server, the
//! CPU cores that we can run on, and the cost of reading the clock.
//!
//! To find the transport, we ask each server for the checksum of one byte. A server on this machine
//! then also offers its shared memory segment for direct reads. This probe doesn't count as a
//! measured request.

use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Error, Options};
use mcomp_config::Config;
use mcomp_net::is_local;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde::Serialize;

use super::plan::BenchPlan;
use crate::exit::{CliError, Exit};

/// How requests reach a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Transport {
    /// The client reads directly from the server's shared memory segment, without a socket.
    Segment,
    Unix,
    Tcp,
    /// The server did not reply.
    None,
}

/// The transport that each kind of request uses to reach one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct ServerRoute {
    pub(super) server: u32,
    pub(super) reads: Transport,
    pub(super) writes: Transport,
    /// The transport for batches. It is always a socket, even for reads, because a batch's reads
    /// and writes must execute in order.
    pub(super) batches: Transport,
}

impl Transport {
    fn name(self) -> &'static str {
        match self {
            Transport::Segment => "segment",
            Transport::Unix => "unix",
            Transport::Tcp => "tcp",
            Transport::None => "none",
        }
    }
}

/// Probes the transports to all servers that store part of the benchmarked range. Fails only if
/// none of them replies. Otherwise the benchmark proceeds, and requests to the unreachable servers
/// show up as errors in its results.
pub(super) fn paths(
    config: &Config,
    options: &Options,
    plan: &BenchPlan,
) -> Result<Vec<ServerRoute>, Error> {
    let cluster = &Cluster::with_options(options.clone())?;
    let replies: Vec<(ServerRoute, Result<(), Error>)> = thread::scope(|scope| {
        let find = |server| scope.spawn(move || route_to(config, options, cluster, plan, server));
        let threads: Vec<_> = plan.servers(cluster.space()).map(find).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("the request does not panic"))
            .collect()
    });
    let any_replied = replies.iter().any(|(_, reply)| reply.is_ok());
    let mut paths = Vec::new();
    for (path, reply) in replies {
        if !any_replied {
            reply?;
        }
        paths.push(path);
    }
    Ok(paths)
}

fn route_to(
    config: &Config,
    options: &Options,
    cluster: &Cluster,
    plan: &BenchPlan,
    server: u32,
) -> (ServerRoute, Result<(), Error>) {
    let first = plan.addr.max(u64::from(server) * cluster.space().k());
    let reply = cluster.checksum(first, 1).map(drop);
    let socket = match reply {
        Err(_) => Transport::None,
        // We assume that a local server is reached through its Unix socket. If it has none, the
        // client falls back to TCP, which we can't detect here.
        Ok(()) if options.unix && is_on_this_machine(config, server) => Transport::Unix,
        Ok(()) => Transport::Tcp,
    };
    let has_segment = reply.is_ok() && cluster.is_local(server).unwrap_or(false);
    (
        ServerRoute {
            server,
            reads: if has_segment {
                Transport::Segment
            } else {
                socket
            },
            writes: socket,
            batches: socket,
        },
        reply,
    )
}

/// Implements the check for `--local`: fails unless we can read directly from the shared memory
/// segment of every server in `paths`.
pub(super) fn check_local(
    config: &Config,
    options: &Options,
    paths: &[ServerRoute],
) -> anyhow::Result<()> {
    if !options.segment {
        let text = "--local reads segments, which --remote or client.segment in the configuration \
                    turns off";
        return Err(CliError::usage(text).into());
    }
    let Some(ServerRoute { server, .. }) =
        paths.iter().find(|path| path.reads != Transport::Segment)
    else {
        return Ok(());
    };
    let address = &config.server(*server)?.address;
    let text = format!(
        "the segment of server {server} at {address} cannot be read: the server does not run, or \
         belongs to another machine or user; choose the range of another server with --at and \
         --len, or remove --local"
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
}

fn is_on_this_machine(config: &Config, server: u32) -> bool {
    let addresses = config
        .server(server)
        .and_then(|server| server.address.resolve());
    addresses.is_ok_and(|addresses| addresses.into_iter().any(is_local))
}

/// Describes the transports that the planned runs use, such as "unix" or "reads segment, batches
/// unix".
pub(super) fn paths_text(paths: &[ServerRoute], plan: &BenchPlan) -> String {
    let mut kinds = Vec::new();
    let has_single_requests = plan.shapes.iter().any(|shape| shape.depth == 1);
    if has_single_requests && plan.reads_percent > 0 {
        kinds.push(("reads", transports_text(paths, |path| path.reads)));
    }
    if has_single_requests && plan.reads_percent < 100 {
        kinds.push(("writes", transports_text(paths, |path| path.writes)));
    }
    if plan.shapes.iter().any(|shape| shape.depth > 1) {
        kinds.push(("batches", transports_text(paths, |path| path.batches)));
    }
    if kinds
        .iter()
        .all(|(_, transports)| *transports == kinds[0].1)
    {
        kinds.swap_remove(0).1
    } else {
        kinds
            .iter()
            .map(|(kind, transports)| format!("{kind} {transports}"))
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Describes the transport for one kind of request, such as "segment" or "segment to servers 0-1
/// and tcp to server 2".
fn transports_text(paths: &[ServerRoute], transport: impl Fn(&ServerRoute) -> Transport) -> String {
    let mut transports: Vec<Transport> = paths.iter().map(&transport).collect();
    transports.sort_unstable();
    transports.dedup();
    if let [only] = transports[..] {
        return only.name().to_owned();
    }
    let part = |one: &Transport| {
        let servers: Vec<u32> = paths
            .iter()
            .filter(|path| transport(path) == *one)
            .map(|path| path.server)
            .collect();
        let plural = if servers.len() == 1 { "" } else { "s" };
        format!("{} to server{plural} {}", one.name(), ranges(&servers))
    };
    transports
        .iter()
        .map(part)
        .collect::<Vec<_>>()
        .join(" and ")
}

/// Measures the median time that it takes to read the clock. Every reported latency includes this
/// overhead.
pub(super) fn clock() -> Duration {
    let mut durations = [Duration::ZERO; 1001];
    for duration in &mut durations {
        let began = Instant::now();
        *duration = began.elapsed();
    }
    durations.sort_unstable();
    durations[durations.len() / 2]
}

/// Returns the CPU cores in this process's affinity mask, or none if the mask can't be read.
pub(super) fn cores() -> Vec<u32> {
    let set = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU)
        .zip(0..)
        .filter(|(core, _)| set.is_set(*core))
        .map(|(_, core)| core)
        .collect()
}

/// Formats sorted numbers as a list of ranges, such as "0-3, 6".
pub(super) fn ranges(numbers: &[u32]) -> String {
    let runs = numbers.chunk_by(|a, b| a + 1 == *b);
    let words = runs.map(|run| match run {
        [only] => only.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => unreachable!("a chunk is not empty"),
    });
    words.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::plan::{RunLength, RunShape};
    use super::*;

    #[test]
    fn consecutive_numbers_are_one_range() {
        for (numbers, text) in [
            (&[][..], ""),
            (&[3], "3"),
            (&[0, 1, 2, 3, 6], "0-3, 6"),
            (&[0, 2, 3], "0, 2-3"),
        ] {
            assert_eq!(ranges(numbers), text);
        }
    }

    #[test]
    fn this_process_has_cores() {
        let cores = cores();
        assert!(!cores.is_empty() && cores.is_sorted(), "{cores:?}");
    }

    #[test]
    fn different_paths_name_their_servers() {
        let path = |server, reads| ServerRoute {
            server,
            reads,
            writes: Transport::Tcp,
            batches: Transport::Tcp,
        };
        let mut paths = vec![path(0, Transport::Segment), path(1, Transport::Segment)];
        let shape = |depth| RunShape {
            size_bytes: 8,
            depth,
            connections: 1,
        };
        let plan = |depths: &[u32], reads_percent| BenchPlan {
            shapes: depths.iter().map(|depth| shape(*depth)).collect(),
            length: RunLength::Count(1),
            warm_up: Duration::ZERO,
            reads_percent,
            fence: None,
            addr: 0,
            len: 8,
            seed: 0,
        };
        assert_eq!(paths_text(&paths, &plan(&[1], 100)), "segment");
        assert_eq!(paths_text(&paths, &plan(&[1, 1], 0)), "tcp");
        assert_eq!(paths_text(&paths, &plan(&[8], 50)), "tcp");
        assert_eq!(
            paths_text(&paths, &plan(&[1, 8], 50)),
            "reads segment, writes tcp, batches tcp"
        );
        paths.push(path(2, Transport::Tcp));
        assert_eq!(
            paths_text(&paths, &plan(&[1], 100)),
            "segment to servers 0-1 and tcp to server 2"
        );
    }
}
