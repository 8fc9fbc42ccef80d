//! Looks up TCP sockets in the kernel's socket table, to find out which user owns them.
//!
//! Unlike a Unix socket, a TCP connection doesn't reveal the process at its other end. If that
//! process is on this machine, though, its socket is listed in the kernel's table. sock_diag(7)
//! finds a socket there in microseconds. Sandboxes may forbid it, so we fall back to
//! `/proc/net/tcp`, which takes several milliseconds to read even when it is empty.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// The kernel's `TCP_LISTEN` socket state.
const LISTEN: u8 = 10;

/// A TCP socket in this network namespace, as listed in the kernel's socket table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketEntry {
    /// The address that the socket is bound to.
    pub local: SocketAddr,
    remote: SocketAddr,
    /// Whether this is a listening socket.
    pub is_listening: bool,
    /// The effective user ID of the process that created the socket. `None` if no process owns the
    /// connection, because it has been closed or not accepted yet.
    user: Option<u32>,
    /// The socket's inode number, as shown by the symlinks in `/proc/PID/fd`. It is 0 if no process
    /// owns the connection.
    pub inode: u64,
}

impl SocketEntry {
    /// Whether the socket is bound to `address`, or to the wildcard address with the same port.
    pub fn is_bound_to(&self, address: SocketAddr) -> bool {
        let ip = self.local.ip();
        self.local.port() == address.port()
            && (ip == address.ip().to_canonical() || ip.is_unspecified())
    }
}

/// Lists all TCP sockets in this network namespace.
pub fn tcp_sockets() -> io::Result<impl Iterator<Item = SocketEntry>> {
    Ok(tables()?.flat_map(entries))
}

/// Returns the user ID of the local process at the other end of the TCP connection between `local`
/// and `peer`.
///
/// Returns `None` if no process on this machine owns that end, for example because it has been
/// closed or not accepted yet.
pub(crate) fn peer_user(local: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    let local = canonical(local);
    let peer = canonical(peer);
    if let Some(entry) = look_up(peer, local).filter(|entry| !entry.is_listening) {
        return Ok(entry.user);
    }
    let is_peer =
        |entry: &SocketEntry| !entry.is_listening && (entry.local, entry.remote) == (peer, local);
    Ok(tcp_sockets()?.find(is_peer).and_then(|entry| entry.user))
}

/// Like [`peer_user`], but without the slow fallback to `/proc`.
pub(crate) fn quick_peer_user(local: SocketAddr, peer: SocketAddr) -> Option<u32> {
    look_up(canonical(peer), canonical(local))
        .filter(|entry| !entry.is_listening)?
        .user
}

/// Returns the user ID of the local process that listens on `address`, or `None` if there is no
/// such process.
pub(crate) fn listener_user(address: SocketAddr) -> io::Result<Option<u32>> {
    let address = canonical(address);
    // No established connection has remote port 0, so this lookup can only match the listener.
    if let Some(entry) = look_up(address, SocketAddr::new(address.ip(), 0)) {
        return Ok(entry.user);
    }
    // Listening sockets come first in `/proc/net/tcp`, so we can skip the long rest of the table.
    let listeners =
        tables()?.flat_map(|table| entries(table).take_while(|entry| entry.is_listening));
    let bound = listeners.filter(|entry| entry.is_bound_to(address));
    // Like the kernel, prefer a socket that is bound to the exact address over a wildcard one.
    Ok(bound
        .min_by_key(|entry| entry.local.ip().is_unspecified())
        .and_then(|entry| entry.user))
}

/// Uses sock_diag(7) to find the socket that would receive packets sent from `remote` to `local`.
/// Returns `None` if there is no such socket, or if the query fails.
#[expect(
    clippy::host_endian_bytes,
    reason = "netlink uses the byte order of the processor"
)]
fn look_up(local: SocketAddr, remote: SocketAddr) -> Option<SocketEntry> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPPROTO_TCP: u8 = 6;
    const LOOPBACK_INTERFACE: u32 = 1;
    const REQUEST_BYTES: u32 = 72;
    let family = if local.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let ip = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let request = [
        // `struct nlmsghdr`, with the sequence number and port ID set to zero.
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // `struct inet_diag_req_v2`, matching sockets in any state.
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        // `struct inet_diag_sockid`, matching any socket cookie.
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &ip(local),
        &ip(remote),
        &LOOPBACK_INTERFACE.to_ne_bytes(),
        &[0xff; 8],
    ];
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )
    .ok()?;
    send(&kernel, &request.concat(), SendFlags::empty()).ok()?;
    // The reply is a `struct nlmsghdr` followed by a `struct inet_diag_msg`. The kernel has already
    // queued it during the `send`, so we don't have to wait.
    let mut reply = [0; 88];
    let (len, _) = recv(&kernel, &mut reply[..], RecvFlags::DONTWAIT).ok()?;
    if len < reply.len() || reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return None;
    }
    let word = |at: usize| u32::from_ne_bytes(reply[at..at + 4].try_into().expect("four bytes"));
    let state = reply[17];
    let user = word(80);
    let inode = u64::from(word(84));
    Some(SocketEntry {
        local,
        remote,
        is_listening: state == LISTEN,
        user: (inode != 0).then_some(user),
        inode,
    })
}

/// Opens the IPv4 and IPv6 socket tables in `/proc`. The second is missing if the kernel doesn't
/// support IPv6.
fn tables() -> io::Result<impl Iterator<Item = File>> {
    Ok([File::open("/proc/net/tcp")?]
        .into_iter()
        .chain(File::open("/proc/net/tcp6")))
}

fn entries(table: File) -> impl Iterator<Item = SocketEntry> {
    BufReader::new(table)
        .lines()
        .map_while(Result::ok)
        .filter_map(|line| parse(&line))
}

/// Parses a line of `/proc/net/tcp`, such as:
///
/// ```text
/// 0: 0100007F:1CE9 00000000:0000 0A 00000000:00000000 00:00000000 00000000 1000 0 4711 …
/// ```
fn parse(line: &str) -> Option<SocketEntry> {
    let mut fields = line.split_whitespace().skip(1);
    let local = address(fields.next()?)?;
    let remote = address(fields.next()?)?;
    let state = fields.next()?;
    let user = fields.nth(3)?.parse().ok()?;
    let inode = fields.nth(1)?.parse().ok()?;
    Some(SocketEntry {
        local,
        remote,
        is_listening: u8::from_str_radix(state, 16) == Ok(LISTEN),
        user: (inode != 0).then_some(user),
        inode,
    })
}

/// Parses an `ip:port` field of `/proc/net/tcp`. Both parts are hexadecimal, and the IP address is
/// printed as 32-bit words in host byte order, which we assume is little-endian.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| {
        Some(
            u32::from_str_radix(ip.get(at..at + 8)?, 16)
                .ok()?
                .swap_bytes(),
        )
    };
    let ip = match ip.len() {
        8 => IpAddr::V4(Ipv4Addr::from_bits(word(0)?)),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            IpAddr::V6(Ipv6Addr::from_bits(
                words
                    .iter()
                    .fold(0, |bits, word| (bits << 32) | u128::from(*word)),
            ))
        }
        _ => return None,
    };
    Some(canonical(SocketAddr::new(
        ip,
        u16::from_str_radix(port, 16).ok()?,
    )))
}

/// Normalizes an address for comparison, by converting IPv4-mapped IPv6 addresses to IPv4 and
/// dropping the scope ID of link-local addresses.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use mcomp_test_support::skip::skip;

    use super::*;
    use crate::own_user;

    #[test]
    fn lines_of_the_table_are_understood() {
        let line = "   0: 0100007F:1CE9 00000000:0000 0A 00000000:00000000 00:00000000 00000000  \
                    1000        0 4711 1 0 100";
        let entry = SocketEntry {
            local: "127.0.0.1:7401".parse().unwrap(),
            remote: "0.0.0.0:0".parse().unwrap(),
            is_listening: true,
            user: Some(1000),
            inode: 4711,
        };
        assert_eq!(parse(line), Some(entry));
        assert_eq!(parse(&line.replace("4711", "0")).unwrap().user, None);
        assert_eq!(
            address("00000000000000000000000001000000:0050"),
            "[::1]:80".parse().ok()
        );
        assert_eq!(
            address("0000000000000000FFFF00000100007F:0050"),
            "127.0.0.1:80".parse().ok()
        );
        assert_eq!(
            address("B80D01200000000067452301EFCDAB89:0050"),
            "[2001:db8::123:4567:89ab:cdef]:80".parse().ok()
        );
        assert_eq!(
            parse(
                "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid"
            ),
            None
        );
    }

    #[test]
    fn both_ends_of_a_connection_are_found() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(address) else {
                return skip(&format!("this machine cannot listen on {address}"));
            };
            let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let local = stream.local_addr().unwrap();
            let peer = stream.peer_addr().unwrap();
            assert_eq!(listener_user(peer).unwrap(), Some(own_user()));
            assert_eq!(
                peer_user(local, peer).unwrap(),
                None,
                "no process has accepted the connection"
            );
            let accepted = listener.accept().unwrap();
            assert_eq!(peer_user(local, peer).unwrap(), Some(own_user()));
            assert_eq!(peer_user(peer, local).unwrap(), Some(own_user()));
            // The accepted socket keeps the port, so that no other test can listen on it.
            drop(listener);
            assert_eq!(listener_user(peer).unwrap(), None);
            drop((stream, accepted));
            assert_eq!(peer_user(peer, local).unwrap(), None);
        }
    }
}
