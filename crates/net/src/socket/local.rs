//! Determines whether an address is local or loopback, and derives the name of a server's Unix
//! socket.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

/// Whether `address` belongs to this machine, which we test by binding a socket to it. The port is
/// ignored, but a link-local address needs its scope ID.
///
/// If `net.ipv4.ip_nonlocal_bind` is set, every unicast address appears to be local. Servers then
/// can't tell which configured address is theirs and need `--id`, and clients try a Unix socket
/// before falling back to TCP.
pub fn is_local(mut address: SocketAddr) -> bool {
    address.set_port(0);
    match address.ip().to_canonical() {
        ip if ip.is_loopback() => true,
        // Binding to these addresses would succeed, but they don't identify a machine.
        ip if ip.is_unspecified() || ip.is_multicast() => false,
        IpAddr::V4(ip) => !ip.is_broadcast() && UdpSocket::bind((ip, 0)).is_ok(),
        IpAddr::V6(_) => UdpSocket::bind(address).is_ok(),
    }
}

/// Whether both ends of the TCP connection between `local` and `peer` are on this machine.
///
/// A local peer can connect from another of the machine's addresses. We recognize those by their
/// routes, because [`is_local`] can mistake all other machines for this one.
pub(crate) fn is_same_machine(local: SocketAddr, peer: SocketAddr) -> bool {
    peer.ip().to_canonical().is_loopback()
        || peer.ip() == local.ip()
        || source_for(peer) == Some(peer.ip())
}

/// Returns the address from which this machine would connect to `peer`. This sends no packet.
fn source_for(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `host:port` resolves to loopback addresses only.
pub fn is_loopback(address: &str) -> bool {
    address
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback()))
}

/// Whether a socket listening on `host:port` would be reachable from other machines. Returns false
/// if the address doesn't resolve, since nothing can listen on it then.
pub fn is_open_to_others(address: &str) -> bool {
    address
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.any(|address| !address.ip().is_loopback()))
}

/// Returns the name of server `id`'s Unix socket in the abstract namespace. The name includes the
/// server's TCP address, so that two clusters with the same name can share a network namespace.
pub fn unix_name(cluster: &str, id: u32, address: &str) -> String {
    /// Maximum length of an abstract socket name: the 108 bytes of `sun_path`, minus the leading
    /// NUL.
    const MAX: usize = 107;
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let mut name = format!("mcomp.{cluster}.{id}.{port}.{host}");
    name.truncate(name.floor_char_boundary(MAX));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 5737 reserves 192.0.2.0/24 for documentation.
    #[test]
    fn the_kernel_knows_its_own_addresses() {
        for own in [
            "127.0.0.1:1",
            "127.9.9.9:1",
            "[::1]:1",
            "[::ffff:127.0.0.1]:1",
        ] {
            assert!(is_local(own.parse().unwrap()), "{own}");
        }
        for other in [
            "192.0.2.1:1",
            "0.0.0.0:1",
            "[::]:1",
            "[::ffff:0.0.0.0]:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
        ] {
            assert!(!is_local(other.parse().unwrap()), "{other}");
        }
    }
}
