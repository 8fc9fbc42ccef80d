//! The systems of the cases with sockets: the raw servers, mcomp, and the others as far as they are
//! installed.

use crate::bench::Bench;
use crate::peer::Peer;
use crate::placement::Placement;
use crate::{mcomp, memcached, process, raw, redis};

/// Starts all selected systems that are installed, on the cores for servers, and moves this thread
/// to the cores for clients.
pub(crate) fn start(bench: &mut Bench, placement: Placement) -> anyhow::Result<Vec<Box<dyn Peer>>> {
    bench.cores.enter_server(placement)?;
    let mut peers = raw::Raw::start(&bench.scratch, raw::Kind::Threads)?;
    peers.extend(raw::Raw::start(&bench.scratch, raw::Kind::SmallBuffers)?);
    // This placement has the cases with many connections.
    if placement == Placement::Free {
        peers.extend(raw::Raw::start(&bench.scratch, raw::Kind::Loops)?);
    }
    peers.extend(mcomp::Mcomp::start(&bench.scratch)?);
    for (name, program) in [("Redis", "redis-server"), ("Valkey", "valkey-server")] {
        if let Some(program) = process::on_path(program)
            .filter(|_| bench.wants_system(&format!("{name} range TCP Unix")))
        {
            peers.extend(redis::Redis::start(&bench.scratch, name, &program)?);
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
