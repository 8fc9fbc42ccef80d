//! The addresses of a node daemon's machine, and ports for its servers.
//!
//! A machine may have many interfaces, and its host name may lead to loopback. So a node daemon
//! listens on a few candidates, and the controller takes the first one that it reaches. The
//! launcher's own connection gives the best candidate.

use std::env;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::fd::OwnedFd;

use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt,
};

use super::launch_spec::Launcher;

/// An address behind the default route. RFC 5737 reserves it, and nothing is sent there.
const FAR_AWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));

/// Listens on the candidates, the best one first. `host` is the machine as the launcher knows it.
pub(super) fn listen(launcher: Launcher, host: Option<&str>) -> io::Result<Vec<TcpListener>> {
    let mut candidates = match launcher {
        // With a loopback address of its own, a cluster shares no ports with other programs.
        Launcher::Controller => {
            vec![IpAddr::from([
                127,
                fastrand::u8(1..255),
                fastrand::u8(1..255),
                fastrand::u8(1..255),
            ])]
        }
        Launcher::Ssh => address_in("SSH_CONNECTION", 2).into_iter().collect(),
        Launcher::Slurm => address_in("SLURM_LAUNCH_NODE_IPADDR", 0)
            .and_then(route_to)
            .into_iter()
            .collect(),
        Launcher::Owner => host.map(resolve).unwrap_or_default(),
    };
    candidates.retain(|ip| mcomp_net::is_local(SocketAddr::new(*ip, 0)));
    // A tunnel or a wrong /etc/hosts can mislead ssh and Slurm.
    let may_be_wrong = matches!(launcher, Launcher::Ssh | Launcher::Slurm);
    if candidates.is_empty() || may_be_wrong {
        candidates.extend(route_to(FAR_AWAY));
    }
    if may_be_wrong && candidates.iter().all(IpAddr::is_loopback) {
        candidates.extend(resolve(
            &rustix::system::uname().nodename().to_string_lossy(),
        ));
    }
    candidates.dedup();
    let listeners: Vec<TcpListener> = candidates
        .iter()
        .filter_map(|ip| TcpListener::bind((*ip, 0)).ok())
        .collect();
    if listeners.is_empty() {
        return Err(io::Error::other(format!(
            "this machine has none of the addresses {candidates:?}"
        )));
    }
    Ok(listeners)
}

/// The address that is a word of an environment variable.
fn address_in(variable: &str, word: usize) -> Option<IpAddr> {
    let address: IpAddr = env::var(variable)
        .ok()?
        .split(' ')
        .nth(word)?
        .parse()
        .ok()?;
    Some(address.to_canonical())
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0)
        .to_socket_addrs()
        .into_iter()
        .flatten()
        .map(|address| address.ip())
        .collect()
}

/// The address from which this machine would send to `peer`.
fn route_to(peer: IpAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((peer, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// A free port. The kernel gives it to no other program while this exists, but a server that names
/// it can listen there.
#[derive(Debug)]
pub(super) struct ReservedPort {
    pub(super) port: u16,
    _socket: OwnedFd,
}

impl ReservedPort {
    pub(super) fn new(ip: IpAddr) -> io::Result<ReservedPort> {
        let family = if ip.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &SocketAddr::new(ip, 0))?;
        // Before the bind, this option would allow a port that another node daemon has reserved.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        let port = SocketAddr::try_from(getsockname(&socket)?)?.port();
        Ok(ReservedPort {
            port,
            _socket: socket,
        })
    }
}
