//! The origin of a connection is what the kernel knows about the peer: its network address, or its
//! user on this machine. The peer cannot choose it.
//!
//! All users of a machine share its addresses. So other users than root and that of this process
//! count as users over TCP too.

use std::net::IpAddr;
use std::{fmt, io};

use crate::peer::foreign_user;
use crate::{PeerProcess, Stream};

/// Origin of a connection.
///
/// IPv6 addresses are counted one by one, not by network, because the machines of one cluster share
/// a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerOrigin {
    /// Network address. An IPv4 address is the same when it arrives over IPv6.
    Address(IpAddr),
    /// User of this machine.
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
        let Some((local, peer)) = self.addresses()? else {
            return Ok(PeerOrigin::User(PeerProcess::of(self)?.user));
        };
        Ok(foreign_user(local, peer).map_or(PeerOrigin::address(peer.ip()), PeerOrigin::User))
    }
}
