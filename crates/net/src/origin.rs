//! The origin of a connection is what the kernel knows about the peer: its network address, or its user on this machine.
//! The peer cannot choose it.

use std::net::IpAddr;
use std::{fmt, io};

use crate::{PeerProcess, Stream};

/// Origin of a connection.
///
/// IPv6 addresses are counted one by one, not by network, because the machines of one cluster share a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerOrigin {
    /// Network address. An IPv4 address is the same when it arrives over IPv6.
    Address(IpAddr),
    /// User of this machine, over a Unix socket.
    User(u32),
}

impl PeerOrigin {
    /// Origin of an address, with IPv4 over IPv6 as IPv4.
    pub fn address(ip: IpAddr) -> PeerOrigin {
        PeerOrigin::Address(ip.to_canonical())
    }
}

impl fmt::Display for PeerOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerOrigin::Address(ip) => write!(f, "address {ip}"),
            PeerOrigin::User(id) => write!(f, "user {id} of this machine"),
        }
    }
}

impl Stream {
    /// Origin of the connection, for limits. Fails when the peer has left.
    pub fn origin(&self) -> io::Result<PeerOrigin> {
        match self {
            Stream::Unix(_) => Ok(PeerOrigin::User(PeerProcess::of(self)?.user)),
            Stream::Tcp(_) | Stream::Tls(_) => Ok(PeerOrigin::address(self.peer_addr()?.ip())),
        }
    }
}
