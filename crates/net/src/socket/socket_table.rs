//! The kernel's table of TCP sockets, which names their users.
//!
//! A TCP connection tells nothing about the process at its other end. If that process is on this
//! machine, its socket is in the same table. sock_diag(7) finds one socket in microseconds.
//! Sandboxes may forbid that, so the table in /proc is the fallback. Reading it takes several
//! milliseconds, even if it is empty.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// State of a listening socket in the table: `TCP_LISTEN` of the kernel.
const LISTEN: u8 = 10;

/// One socket of this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketEntry {
    /// Address of the socket.
    pub local: SocketAddr,
    remote: SocketAddr,
    /// Whether it listens.
    pub is_listening: bool,
    /// Effective user of the process that created the socket. `None` for a connection that no
    /// process has.
    user: Option<u32>,
    /// Number of the socket in the links of /proc/PID/fd. It is 0 for a connection that no process
    /// has.
    pub inode: u64,
}

impl SocketEntry {
    /// Whether the socket is bound to `address`, or to all addresses of its port.
    pub fn is_bound_to(&self, address: SocketAddr) -> bool {
        let ip = self.local.ip();
        self.local.port() == address.port()
            && (ip == address.ip().to_canonical() || ip.is_unspecified())
    }
}

/// All TCP sockets of this network namespace.
pub fn tcp_sockets() -> io::Result<impl Iterator<Item = SocketEntry>> {
    Ok(tables()?.flat_map(entries))
}

/// User of the process that has the other end of the connection between `local` and `peer`.
///
/// `None` if there is no such process on this machine: it has closed its end, or has not accepted
/// the connection yet.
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

/// Like [`peer_user`], without the slow fallback.
pub(crate) fn quick_peer_user(local: SocketAddr, peer: SocketAddr) -> Option<u32> {
    look_up(canonical(peer), canonical(local))
        .filter(|entry| !entry.is_listening)?
        .user
}

/// User of the process that listens on `address`. `None` if no process of this machine does.
pub(crate) fn listener_user(address: SocketAddr) -> io::Result<Option<u32>> {
    let address = canonical(address);
    // No connection has port 0, so the kernel finds the listener.
    if let Some(entry) = look_up(address, SocketAddr::new(address.ip(), 0)) {
        return Ok(entry.user);
    }
    // Listening sockets come first, so this does not read the long rest of the table.
    let listeners =
        tables()?.flat_map(|table| entries(table).take_while(|entry| entry.is_listening));
    let bound = listeners.filter(|entry| entry.is_bound_to(address));
    // A socket with the exact address gets the connection, before one for all addresses.
    Ok(bound
        .min_by_key(|entry| entry.local.ip().is_unspecified())
        .and_then(|entry| entry.user))
}

/// Asks the kernel for the socket that receives packets from `remote` to `local`. `None` if there
/// is none, or no reply.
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
        // nlmsghdr, without a sequence number and a port
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // inet_diag_req_v2, for all states
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        // inet_diag_sockid, for any cookie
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
    // nlmsghdr and inet_diag_msg. The kernel has replied during the call above.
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

/// The tables for IPv4 and IPv6. The kernel may have no IPv6.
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

/// Reads a line such as `0: 0100007F:1CE9 00000000:0000 0A 00000000:00000000 00:00000000 00000000
/// 1000 0 4711 …`.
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

/// Reads an address of the table: words of the processor's byte order, and the port.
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

/// IPv4 addresses in the form of IPv6 become plain ones, and the scope of link-local addresses is
/// left out.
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
            drop((stream, accepted, listener));
            assert_eq!(
                (
                    listener_user(peer).unwrap(),
                    peer_user(peer, local).unwrap()
                ),
                (None, None)
            );
        }
    }
}
