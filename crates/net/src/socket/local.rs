//! Checks of addresses: those of this machine, and loopback.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

/// Whether `address` belongs to this machine. The kernel binds a socket only to such addresses. The
/// port does not matter, but a link-local address needs its scope.
///
/// With `net.ipv4.ip_nonlocal_bind`, every address of a machine counts. Servers then need `--id`,
/// and clients try a Unix socket before TCP.
pub fn is_local(mut address: SocketAddr) -> bool {
    address.set_port(0);
    match address.ip().to_canonical() {
        ip if ip.is_loopback() => true,
        // The kernel binds a socket to these too, but they name no machine.
        ip if ip.is_unspecified() || ip.is_multicast() => false,
        IpAddr::V4(ip) => !ip.is_broadcast() && UdpSocket::bind((ip, 0)).is_ok(),
        IpAddr::V6(_) => UdpSocket::bind(address).is_ok(),
    }
}

/// Whether `host:port` resolves to loopback addresses only.
pub fn is_loopback(address: &str) -> bool {
    address
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback()))
}

/// Whether a socket that listens on `host:port` can be reached from other machines. False if the
/// address does not resolve, because no socket can listen on it.
pub fn is_open_to_others(address: &str) -> bool {
    address
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.any(|address| !address.ip().is_loopback()))
}

/// Name of the Unix socket of server `id`, in the abstract namespace. It contains the address, so
/// two clusters of the same name in one network namespace have different sockets.
pub fn unix_name(cluster: &str, id: u32, address: &str) -> String {
    /// Space in `sockaddr_un` after the NUL with which an abstract name begins.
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
