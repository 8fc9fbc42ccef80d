//! Identifies where a connection comes from, for per-origin limits. The *origin* is the peer's
//! network address or its user ID on this machine. We get it from the kernel, so the peer can't
//! forge it.
//!
//! All users of a machine share its addresses, so one user could exhaust the limit for all of them.
//! We therefore identify local TCP peers by user ID too, unless they run as root or as our own
//! user.

use std::net::IpAddr;
use std::{fmt, io};

use crate::peer::foreign_user;
use crate::{PeerProcess, Stream};

/// Where a connection comes from, for the purpose of per-origin limits.
///
/// Each IPv6 address is a separate origin. We don't group addresses by prefix, because all machines
/// of a cluster typically share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerOrigin {
    /// A network address. IPv4-mapped IPv6 addresses are normalized to IPv4.
    Address(IpAddr),
    /// A user ID on this machine.
    User(u32),
}

impl PeerOrigin {
    /// Returns the origin for an IP address, normalizing IPv4-mapped IPv6 addresses to IPv4.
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
    /// Returns the network address or local user that this connection comes from. Fails if the peer
    /// has already disconnected.
    pub fn origin(&self) -> io::Result<PeerOrigin> {
        let Some((local, peer)) = self.addresses()? else {
            return Ok(PeerOrigin::User(PeerProcess::of(self)?.user));
        };
        Ok(foreign_user(local, peer).map_or(PeerOrigin::address(peer.ip()), PeerOrigin::User))
    }
}
