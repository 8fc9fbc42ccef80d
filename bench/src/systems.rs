//! The systems of the cases with sockets: the raw servers, mcomp, and the others as far as they are
//! installed.

use crate::bench::Bench;
use crate::peer::{Peer, REDIS_TLS_NAME};
use crate::placement::Placement;
use crate::{mcomp, memcached, process, raw, redis};

/// Starts all selected systems that are installed, on the cores for servers, and moves this thread
/// to the cores for clients.
pub(crate) fn start(bench: &mut Bench, placement: Placement) -> anyhow::Result<Vec<Box<dyn Peer>>> {
    bench.cores.enter_server(placement)?;
    let mut peers = raw::Raw::start(&bench.scratch, raw::Kind::Threads)?;
    peers.extend(raw::Raw::start(&bench.scratch, raw::Kind::SmallBuffers)?);
    peers.extend(mcomp::Mcomp::start(&bench.scratch)?);
    for (name, program) in [("Redis", "redis-server"), ("Valkey", "valkey-server")] {
        if let Some(program) = process::on_path(program)
            .filter(|_| bench.wants_system(&format!("{name} range TCP Unix")))
        {
            peers.extend(redis::Redis::start(&bench.scratch, name, &program)?);
        }
    }
    // Only the round trips on one core include Redis with TLS.
    if placement == Placement::SameCore
        && bench.wants_system(&format!("{REDIS_TLS_NAME} TCP"))
        && let Some(program) = process::on_path("redis-server")
    {
        let started = redis::Redis::start_with_tls(&bench.scratch, &program);
        match started {
            Ok(peer) => peers.push(peer),
            Err(error) => bench.note_failure("Redis with TLS", Err(error))?,
        }
    }
    if let Some(program) =
        process::on_path("memcached").filter(|_| bench.wants_system("memcached TCP Unix"))
    {
        peers.extend(memcached::Memcached::start(&bench.scratch, &program)?);
    }
    peers.retain(|peer| bench.wants_system(&peer.label()));
    bench.cores.enter_client(placement)?;
    Ok(peers)
}
