//! Identifies the process at the other end of a connection within this machine, and decides whether
//! to trust it.
//!
//! Abstract Unix sockets and loopback ports have no access control: any local process can listen on
//! them or connect to them. Where it matters who the peer is, we therefore ask the kernel for its
//! user ID. The answer can't be forged, and describes the peer at the time that it connected.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;

use mcomp_wire::Role;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::process::geteuid;

use crate::socket::socket_table;
use crate::{Credentials, Stream};

/// The superuser's user ID.
const ROOT: u32 = 0;

/// The process at the other end of a Unix socket, as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProcess {
    /// The process ID, or 0 if the process is outside our PID namespace, for example in another
    /// container that shares our network namespace.
    pub pid: u32,
    /// The effective user ID.
    pub user: u32,
}

impl PeerProcess {
    /// Returns the process at the other end of `stream`, meaning the one that called `connect` or
    /// `listen`. Fails for TCP, where the kernel doesn't report it.
    pub fn of(stream: &Stream) -> io::Result<PeerProcess> {
        if !stream.is_unix() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        PeerProcess::of_socket(stream)
    }

    /// Like [`PeerProcess::of`], but takes a raw Unix socket.
    pub fn of_socket(socket: &impl AsFd) -> io::Result<PeerProcess> {
        let found = getsockopt(socket, PeerCredentials)?;
        Ok(PeerProcess {
            pid: found.pid().cast_unsigned(),
            user: found.uid(),
        })
    }

    /// Whether the peer runs as the same user as this process.
    pub fn is_own_user(&self) -> bool {
        self.user == own_user()
    }
}

/// An unauthenticated peer asked for a role that its user must not have. The message is sent to the
/// peer, so "this process" means the peer.
#[derive(Debug, thiserror::Error)]
#[error(
    "without a secret, the role {role} is for user {owner}, the owner of the server, and {peer}: \
     run it as that user, or create a secret with `mcomp secret create`"
)]
pub(crate) struct RoleDenied {
    role: Role,
    owner: u32,
    peer: UntrustedPeer,
}

/// Why we don't trust an unauthenticated peer.
#[derive(Debug, thiserror::Error)]
enum UntrustedPeer {
    #[error("this process belongs to user {0}")]
    OtherUser(u32),
    #[error("this process is on another machine")]
    OtherMachine,
    #[error("the user of this process is unknown: {0}")]
    UnknownUser(io::Error),
}

/// Checks whether a peer is allowed to act in `role` when the cluster has no secret.
///
/// Anyone can be a client. The node and admin roles can read and replace all memory, so they are
/// restricted to local processes that run as root or as our own user.
pub(crate) fn check_role_without_secret(stream: &Stream, role: Role) -> Result<(), RoleDenied> {
    if role == Role::Client {
        return Ok(());
    }
    let owner = own_user();
    let peer = match peer_user(stream) {
        Ok(Some(user)) if user == owner || user == ROOT => return Ok(()),
        Ok(Some(user)) => UntrustedPeer::OtherUser(user),
        Ok(None) => UntrustedPeer::OtherMachine,
        Err(error) => UntrustedPeer::UnknownUser(error),
    };
    Err(RoleDenied { role, owner, peer })
}

/// Returns the user ID of the process at the other end of a connection, or `None` if the peer is on
/// another machine.
///
/// Fails if the kernel can't tell us, for example because the peer has already closed the
/// connection.
fn peer_user(stream: &Stream) -> io::Result<Option<u32>> {
    let Some((local, peer)) = stream.addresses()? else {
        return Ok(Some(PeerProcess::of(stream)?.user));
    };
    if !is_same_machine(local, peer) {
        return Ok(None);
    }
    match socket_table::peer_user(local, peer)? {
        Some(user) => Ok(Some(user)),
        None => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no process of this machine has its socket",
        )),
    }
}

/// Returns the user ID of a TCP peer if it is on this machine and runs as neither root nor our own
/// user.
pub(crate) fn foreign_user(local: SocketAddr, peer: SocketAddr) -> Option<u32> {
    if !is_same_machine(local, peer) {
        return None;
    }
    socket_table::quick_peer_user(local, peer).filter(|&user| user != ROOT && user != own_user())
}

fn is_same_machine(local: SocketAddr, peer: SocketAddr) -> bool {
    peer.ip().to_canonical().is_loopback() || peer.ip() == local.ip()
}

/// Checks that a server on this machine runs as a trusted user. Otherwise, another user could
/// impersonate a stopped server by binding its address.
///
/// We skip the check for TCP connections that use a secret, which authenticates the server more
/// reliably than its user ID.
pub(crate) fn check_server_user(stream: &Stream, credentials: Credentials<'_>) -> io::Result<()> {
    let found = match stream.addresses()? {
        None => Some(PeerProcess::of(stream)?.user),
        Some((local, peer)) if credentials.tls.is_none() && is_same_machine(local, peer) => {
            // If there is no local listener, the port is being forwarded to a container or another
            // machine, and we have no user to check.
            socket_table::listener_user(peer)?
        }
        Some(_) => None,
    };
    match found {
        Some(user) if !may_be_server(user, credentials) => {
            let message = format!(
                "the process that listens there belongs to user {user}, and not to the user of \
                 the server: set security.server_user if it is the server"
            );
            // Report this as if nothing were listening, so that the caller tries the server's other
            // socket.
            Err(io::Error::new(io::ErrorKind::ConnectionRefused, message))
        }
        _ => Ok(()),
    }
}

/// Whether we trust this local user to run a server.
pub(crate) fn may_be_server(user: u32, credentials: Credentials<'_>) -> bool {
    user == ROOT || user == own_user() || credentials.server_users.contains(&user)
}

/// Returns this process's effective user ID.
pub fn own_user() -> u32 {
    geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use mcomp_test_support::skip::is_root_or_skip;
    use mcomp_test_support::wait::TIMEOUT;
    use rustix::process::Uid;
    use rustix::thread::set_thread_res_uid;

    use super::*;
    use crate::{Endpoint, Listener};

    #[test]
    fn a_socket_pair_has_this_process_at_both_ends() {
        let (near, _far) = UnixStream::pair().unwrap();
        let peer = PeerProcess::of(&Stream::from(near)).unwrap();
        assert_eq!(
            peer,
            PeerProcess {
                pid: std::process::id(),
                user: own_user()
            }
        );
        assert!(peer.is_own_user());
        assert!(
            !PeerProcess {
                user: own_user() + 1,
                ..peer
            }
            .is_own_user()
        );
    }

    /// Listens as `user`. The kernel remembers the user of the thread.
    fn listen_as(user: u32, endpoint: &Endpoint) -> Listener {
        let listen = || {
            let user = Uid::from_raw(user);
            set_thread_res_uid(user, user, user).unwrap();
            Listener::bind(endpoint).unwrap()
        };
        std::thread::scope(|scope| scope.spawn(listen).join().unwrap())
    }

    #[test]
    fn servers_of_foreign_users_are_rejected() {
        const FOREIGN: u32 = 65534;
        if !is_root_or_skip("only root can act as another user") {
            return;
        }
        let unix = Endpoint::Unix(format!("mcomp-net-foreign.{}", std::process::id()));
        for endpoint in [unix, Endpoint::Tcp("127.0.0.1:0".into())] {
            let listener = listen_as(FOREIGN, &endpoint);
            let endpoint = listener
                .tcp_address()
                .map_or(endpoint, |address| Endpoint::Tcp(address.to_string()));
            let stream = Stream::connect(&endpoint, TIMEOUT).unwrap();
            let error = check_server_user(&stream, Credentials::default()).unwrap_err();
            assert!(
                error.to_string().contains("belongs to user 65534"),
                "{error}"
            );
            let credentials = Credentials {
                server_users: &[7, FOREIGN],
                ..Credentials::default()
            };
            check_server_user(&stream, credentials).unwrap();
        }
    }

    #[test]
    fn roles_without_a_secret_depend_on_the_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let near = TcpStream::connect(address).unwrap();
        let far = Stream::from(listener.accept().unwrap().0);
        check_role_without_secret(&far, Role::Admin).unwrap();
        drop(near);
        let message = check_role_without_secret(&far, Role::Node)
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("the user of this process is unknown"),
            "{message}"
        );
        check_role_without_secret(&far, Role::Client).unwrap();
        if !is_root_or_skip("only root can act as another user") {
            return;
        }
        let connect = || {
            set_thread_res_uid(Uid::from_raw(7), Uid::from_raw(7), Uid::from_raw(7)).unwrap();
            TcpStream::connect(address).unwrap()
        };
        let _near = std::thread::scope(|scope| scope.spawn(connect).join().unwrap());
        let far = Stream::from(listener.accept().unwrap().0);
        let message = check_role_without_secret(&far, Role::Admin)
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("this process belongs to user 7"),
            "{message}"
        );
    }

    #[test]
    fn tcp_reports_no_peer_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(
            PeerProcess::of(&Stream::from(stream)).unwrap_err().kind(),
            io::ErrorKind::Unsupported
        );
    }
}
