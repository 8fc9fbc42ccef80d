//! How a node daemon without a connection to the controller learns the state of its cluster.
//!
//! Each of the controller's node daemons listens on a *probe port* while it runs. It answers every
//! connection with the IDs of the lost servers, and closes it. The IDs are preceded by a MAC,
//! because once a daemon has exited, any user of its machine can take over the port.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use mcomp_net::LostServers;
use mcomp_net::auth::Keyring;
use mcomp_process::spawn_thread;

use super::channel;

/// How long a node daemon gets to accept a probe, and then again to answer it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed `accept`, so that we don't spin if we are out of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(5);
const REPLY_BYTES_MAX: u64 = 8192;
const MAC_PURPOSE: &str = "mcomp scratch lost servers";

/// What the node daemons say about their cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClusterState {
    /// The cluster might still be running, without these servers.
    Running {
        lost_servers: Vec<u32>,
    },
    Ended,
}

/// Answers probes on a new port until this process exits, and returns that port.
pub(super) fn answer(ip: IpAddr, keyring: Keyring, lost: LostServers) -> io::Result<u16> {
    let listener = TcpListener::bind((ip, 0))?;
    let port = listener.local_addr()?.port();
    let answer_all = move || {
        for connection in listener.incoming() {
            let Ok(mut connection) = connection else {
                thread::sleep(ACCEPT_DELAY);
                continue;
            };
            let ids: Vec<u8> = lost.ids().into_iter().flat_map(u32::to_le_bytes).collect();
            let mac = channel::derive(&keyring, MAC_PURPOSE, &ids);
            // The reply fits into the socket's buffer, so a peer can't block us.
            let _ = connection.write_all(&[&mac[..], &ids].concat());
        }
    };
    spawn_thread("probes", answer_all)?;
    Ok(port)
}

/// Asks the node daemons at `addresses` until one replies, and moves that one to the front.
///
/// We conclude that the cluster has ended only if all of them refuse the connection. We don't ask
/// the servers, because all of them might be restarting. A timeout doesn't count, because the
/// network might recover, or the daemon might only be suspended.
///
/// If none replies, the daemon on the controller's machine might know that they are lost. Its
/// silence means nothing, because a login node is often unreachable.
pub(super) fn ask(
    addresses: &mut [SocketAddr],
    of_controller: &SocketAddr,
    keyring: &Keyring,
    timeout: Duration,
) -> ClusterState {
    let mut state = ClusterState::Ended;
    for index in 0..addresses.len() {
        match ask_one(&addresses[index], keyring, timeout) {
            Ok(lost_servers) => {
                addresses.rotate_left(index);
                return ClusterState::Running { lost_servers };
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(_) => {
                state = ClusterState::Running {
                    lost_servers: Vec::new(),
                }
            }
        }
    }
    match ask_one(of_controller, keyring, timeout) {
        Ok(lost_servers) => ClusterState::Running { lost_servers },
        Err(_) => state,
    }
}

fn ask_one(address: &SocketAddr, keyring: &Keyring, timeout: Duration) -> io::Result<Vec<u32>> {
    let connection = TcpStream::connect_timeout(address, timeout)?;
    connection.set_read_timeout(Some(timeout))?;
    let mut reply = Vec::new();
    connection.take(REPLY_BYTES_MAX).read_to_end(&mut reply)?;
    match reply.split_first_chunk() {
        Some((mac, ids)) if *mac == channel::derive(keyring, MAC_PURPOSE, ids) => {
            let (ids, _) = ids.as_chunks();
            Ok(ids.iter().copied().map(u32::from_le_bytes).collect())
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mcomp_test_support::wait;

    use super::*;

    #[test]
    fn a_stranger_at_a_probe_port_is_not_believed() {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let keyrings = [(); 2].map(|()| Keyring::random().unwrap());
        let [stranger, own] = [0, 1].map(|index| {
            let lost = LostServers::beside(&folders[index].path().join("mcomp.cfg"));
            lost.add(&[index as u32]).unwrap();
            let port = answer(Ipv4Addr::LOCALHOST.into(), keyrings[index].clone(), lost).unwrap();
            SocketAddr::from((Ipv4Addr::LOCALHOST, port))
        });
        let lost_servers = vec![1];
        assert_eq!(
            ask(&mut [stranger], &own, &keyrings[1], wait::TIMEOUT),
            ClusterState::Running { lost_servers }
        );
    }
}
