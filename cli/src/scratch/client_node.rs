//! A node daemon without servers, which lets one Dask or Ray worker use a running scratch cluster.
//!
//! A worker can arrive at any time, on a machine that the controller has never heard of and might
//! not be reachable from. So this daemon has no connection to the controller. It gets the
//! configuration in its launch spec, and keeps the cluster's folder on its machine until the worker
//! closes our stdin or the cluster has ended.
//!
//! Every worker has its own daemon, because workers on one machine can belong to different batch
//! jobs, and each job's processes are killed together. The daemons share the folder, and the last
//! one removes it.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{Config, Overrides};
use mcomp_net::auth::Keyring;
use signal_hook::consts::SIGHUP;

use super::launch_spec::RunningCluster;
use crate::exit::Exit;
use crate::output;
use crate::scratch_folder::{REPAIR_INTERVAL, ScratchFolder};
use crate::up::{Events, ProcessEvent};

/// The line that tells the worker that the folder is ready.
const READY: &str = "mcomp node daemon has joined";
/// Our last line if the cluster is gone. Any other output is an error message.
const ENDED: &str = "the cluster has ended, or a firewall rejects all connections to it";
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run(
    cluster: &RunningCluster,
    keyring: &Keyring,
    events: &Events,
) -> anyhow::Result<Exit> {
    let folder = ScratchFolder::named(&cluster.name)?;
    let config = Config::parse(&cluster.config, &folder.config(), &Overrides::default())?;
    let addresses = addresses_to_probe(&config);
    if has_ended(&addresses) {
        output::line(ENDED)?;
        return Ok(Exit::UNAVAILABLE);
    }
    let stop = events.sender();
    thread::Builder::new().name("stdin".into()).spawn(move || {
        // The worker sends nothing more, so this returns when it has closed the socket or exited.
        let _ = io::stdin().read(&mut [0]);
        let _ = stop.send(ProcessEvent::Signal { signal: SIGHUP });
    })?;

    let mut presence = folder.enter()?;
    presence.configure(keyring, &cluster.config)?;
    output::line(READY)?;
    loop {
        let must_leave = events
            .next_before(Instant::now() + REPAIR_INTERVAL)
            .is_some();
        if has_ended(&addresses) {
            output::line(ENDED)?;
            return Ok(Exit::DONE);
        }
        if must_leave {
            presence.spare_pagers();
            return Ok(Exit::DONE);
        }
        presence.repair(keyring, &cluster.config);
    }
}

/// Returns the addresses of all snapshot processes and servers. The snapshot processes come first,
/// in random order, so that the probes of many workers spread out and rarely reach a server.
fn addresses_to_probe(config: &Config) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for server in config.servers() {
        addresses.extend(server.snapshot.as_ref());
    }
    fastrand::shuffle(&mut addresses);
    for server in config.servers() {
        addresses.push(&server.address);
    }
    // A scratch cluster's configuration contains only IP addresses.
    addresses
        .into_iter()
        .filter_map(|address| address.to_string().parse().ok())
        .collect()
}

/// Whether all of `addresses` refuse a connection. A timeout proves nothing, because the network
/// might recover, and the kernel accepts connections for a process that is merely stopped.
fn has_ended(addresses: &[SocketAddr]) -> bool {
    addresses.iter().all(|address| {
        TcpStream::connect_timeout(address, PROBE_TIMEOUT)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    })
}
