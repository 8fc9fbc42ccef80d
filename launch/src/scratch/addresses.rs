//! Chooses the IP addresses on which a node daemon listens.
//!
//! A machine can have many interfaces, and its host name may resolve to loopback, so we cannot be
//! sure which address the controller can reach. The node daemon therefore listens on a few
//! candidates, and the controller uses the first one that works. The best candidate is the address
//! through which the launcher, such as ssh, reached this machine. If the user has named an
//! interface, we use only its addresses.

use std::collections::BTreeSet;
use std::env;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

use nix::ifaddrs::getifaddrs;

use super::launch_spec::{Launcher, Network};
use super::ports::{Ports, ReservedPort};

/// An address that is only reachable via the default route, which lets us find that route's local
/// address. It is reserved for documentation (RFC 5737), and we never send anything to it.
const FAR_AWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));

/// Opens a listener on each address at which the controller might reach this machine, most
/// promising first. `host` is this machine's name as the launcher knows it.
pub(super) fn listen(
    launcher: Launcher,
    network: &Network,
    host: Option<&str>,
    ports: Ports,
) -> io::Result<Vec<TcpListener>> {
    let candidates = match network {
        Network::OfLauncher => guess(launcher, host),
        Network::NotLoopback => {
            let mut candidates = guess(launcher, host);
            candidates.extend(route_to(FAR_AWAY));
            candidates.extend(resolve(&host_name()));
            // The sort is stable, so this only moves loopback addresses to the end.
            candidates.sort_by_key(IpAddr::is_loopback);
            candidates.dedup();
            candidates
        }
        Network::Interface(name) => addresses_of(name)?,
        Network::Address(ip) => vec![*ip],
    };
    let mut listeners = Vec::new();
    let mut failure = io::Error::other(format!(
        "this machine has none of the addresses {candidates:?}"
    ));
    for ip in &candidates {
        match ports.reserve(*ip).and_then(ReservedPort::listen) {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(error) => failure = error,
        }
    }
    if listeners.is_empty() {
        return Err(failure);
    }
    Ok(listeners)
}

/// Returns the addresses of the network interface `name`, IPv4 first. We skip link-local IPv6
/// addresses, because a peer could only use them together with the name of its own interface.
fn addresses_of(name: &str) -> io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    let mut others = BTreeSet::new();
    for entry in getifaddrs()? {
        let Some(address) = entry.address else {
            continue;
        };
        let ip = if let Some(v4) = address.as_sockaddr_in() {
            IpAddr::V4(v4.ip())
        } else if let Some(v6) = address.as_sockaddr_in6()
            && !v6.ip().is_unicast_link_local()
        {
            IpAddr::V6(v6.ip())
        } else {
            continue;
        };
        if entry.interface_name == name {
            addresses.push(ip);
        } else {
            others.insert(entry.interface_name);
        }
    }
    if addresses.is_empty() {
        return Err(io::Error::other(format!(
            "this machine has no interface {name:?} with an IP address: pass one of {} as \
             interface= (--interface)",
            Vec::from_iter(others).join(", ")
        )));
    }
    addresses.sort_by_key(IpAddr::is_ipv6);
    Ok(addresses)
}

/// Guesses this machine's addresses from the way in which the launcher reached it.
fn guess(launcher: Launcher, host: Option<&str>) -> Vec<IpAddr> {
    let mut candidates = match launcher {
        // Pick a random loopback address, so that this cluster does not compete for ports with
        // other programs on 127.0.0.1.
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
        Launcher::Owner | Launcher::Custom => host.map(resolve).unwrap_or_default(),
    };
    candidates.retain(|ip| mcomp_net::is_local(SocketAddr::new(*ip, 0)));
    // An address that doesn't come from Dask or Ray can be wrong, because of a tunnel or a bad
    // /etc/hosts, so we add the default route's address as a fallback.
    let may_be_wrong = matches!(launcher, Launcher::Ssh | Launcher::Slurm | Launcher::Custom);
    if candidates.is_empty() || may_be_wrong {
        candidates.extend(route_to(FAR_AWAY));
    }
    if may_be_wrong && candidates.iter().all(IpAddr::is_loopback) {
        candidates.extend(resolve(&host_name()));
    }
    candidates.dedup();
    candidates
}

pub(super) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

/// Parses an IP address from an environment variable that holds space-separated words. `word` is
/// the index of the word to use.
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

/// Returns the local address that this machine would use to reach `peer`. Connecting a UDP socket
/// selects a route without sending any packets.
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
