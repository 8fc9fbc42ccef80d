//! Identifies where a connection comes from, for per-origin limits. The *origin* is the peer's
//! network address or its user ID on this machine. We get it from the kernel, so the peer can't
//! forge it.
//!
//! All users of a machine share its addresses, so one user could exhaust the limit for all of them.
//! We therefore identify local TCP peers by user ID too, unless they run as root or as our own
//! user. A local peer can hide its user, for example by closing its socket before we look. All such
//! peers share an origin of their own, so that they can't use up our own user's limits.

use std::net::{IpAddr, SocketAddr};
use std::{fmt, io};

use crate::peer::is_own_user_or_root;
use crate::socket::local::is_same_machine;
use crate::socket::socket_table::quick_peer_user;
use crate::{PeerProcess, Stream};

/// Stands for the user of a local peer that the kernel doesn't name. No real user can have this ID.
const UNKNOWN_USER: u32 = u32::MAX;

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

    /// Returns the origin of the TCP connection from `peer` that we have accepted at `local`.
    pub(crate) fn of_tcp(local: SocketAddr, peer: SocketAddr) -> PeerOrigin {
        PeerOrigin::with_user(local, peer).0
    }

    /// Like [`PeerOrigin::of_tcp`], but also returns a local peer's user if the kernel names it.
    fn with_user(local: SocketAddr, peer: SocketAddr) -> (PeerOrigin, Option<u32>) {
        let address = PeerOrigin::address(peer.ip());
        if !is_same_machine(local, peer) {
            return (address, None);
        }
        let user = quick_peer_user(local, peer);
        let origin = match user {
            Some(user) if is_own_user_or_root(user) => address,
            Some(user) => PeerOrigin::User(user),
            // We can't even look up our own end, as in a sandbox, so we only have the address.
            None if quick_peer_user(peer, local).is_none() => address,
            None => PeerOrigin::User(UNKNOWN_USER),
        };
        (origin, user)
    }
}

impl fmt::Display for PeerOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerOrigin::Address(ip) => write!(f, "address {ip}"),
            PeerOrigin::User(UNKNOWN_USER) => f.write_str("an unknown user of this machine"),
            PeerOrigin::User(id) => write!(f, "user {id} of this machine"),
        }
    }
}

impl Stream {
    /// Returns the network address or local user that this connection comes from. Fails if the peer
    /// has already disconnected.
    pub fn origin(&self) -> io::Result<PeerOrigin> {
        self.handle().identify_peer()
    }

    /// Like [`Stream::origin`], but remembers a TCP peer's user, which spares the handshake a
    /// second lookup.
    pub(crate) fn identify_peer(&mut self) -> io::Result<PeerOrigin> {
        let Some((local, peer)) = self.addresses()? else {
            return Ok(PeerOrigin::User(PeerProcess::of(self)?.user));
        };
        let (origin, user) = PeerOrigin::with_user(local, peer);
        // A reset removes both ends from the kernel's table, which looks like a sandbox. This call
        // fails if the peer has sent one in the meantime.
        self.peer_addr()?;
        self.peer_user = user;
        Ok(origin)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use mcomp_test_support::skip::is_root_or_skip;
    use mcomp_test_support::stranger::{STRANGER, as_stranger};

    use super::*;

    #[test]
    fn a_stranger_that_closes_its_socket_does_not_get_our_origin() {
        if !is_root_or_skip("only root can act as another user") {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let connect = || TcpStream::connect(address).unwrap();
        let accept = || Stream::from(listener.accept().unwrap().0);
        let _own = connect();
        assert_eq!(
            accept().origin().unwrap(),
            PeerOrigin::address(address.ip())
        );

        let stranger = as_stranger(connect);
        let accepted = accept();
        assert_eq!(accepted.origin().unwrap(), PeerOrigin::User(STRANGER));
        drop(stranger);
        assert_eq!(accepted.origin().unwrap(), PeerOrigin::User(UNKNOWN_USER));
    }
}
