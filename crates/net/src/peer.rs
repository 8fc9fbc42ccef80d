//! Identifies the process at the other end of a connection within this machine, and decides whether
//! to trust it.
//!
//! Abstract Unix sockets and loopback ports have no access control: any local process can listen on
//! them or connect to them. Where it matters who the peer is, we therefore ask the kernel for its
//! user ID. The answer can't be forged, and describes the peer at the time that it connected.

use std::os::fd::AsFd;
use std::sync::LazyLock;
use std::{fs, io};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::socket::local::is_same_machine;
use crate::socket::socket_table;
use crate::{Credentials, Stream};

/// The superuser's user ID.
const ROOT: u32 = 0;

/// The default of the sysctl `kernel.overflowuid`.
const DEFAULT_OVERFLOW_USER: u32 = 65534;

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

/// A process without a secret has rejected a peer because of its user. The message is sent to the
/// peer, so "this process" means the peer.
#[derive(Debug, thiserror::Error)]
#[error(
    "without a secret, the cluster serves only its owner (user {owner}) and root, but {peer}: run \
     it as that user, or give the cluster a secret with `mcomp secret create`, and this user a key \
     from `mcomp secret export --role client`"
)]
pub(crate) struct UserDenied {
    owner: u32,
    peer: UntrustedPeer,
}

impl UserDenied {
    /// Whether we only lacked a file descriptor for asking the kernel, so that a retry can succeed.
    pub(crate) fn is_out_of_files(&self) -> bool {
        let UntrustedPeer::UnknownUser(error) = &self.peer else {
            return false;
        };
        matches!(
            Errno::from_io_error(error),
            Some(Errno::MFILE | Errno::NFILE)
        )
    }
}

/// Why we don't trust an unauthenticated peer. In the messages, "this process" means the peer.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedPeer {
    /// The peer runs as neither root nor our own user.
    #[error("this process belongs to user {0}")]
    OtherUser(u32),
    /// The peer has no user on this machine.
    #[error("this process is on another machine")]
    OtherMachine,
    /// The kernel can't tell us the peer's user.
    #[error("the user of this process is unknown: {0}")]
    UnknownUser(io::Error),
}

/// Checks whether a server or snapshot process that has no secret may serve this peer.
pub(crate) fn check_user_without_secret(stream: &Stream) -> Result<(), UserDenied> {
    check_own_user_or_root(stream).map_err(|peer| UserDenied {
        owner: own_user(),
        peer,
    })
}

/// Succeeds only if the kernel confirms that the peer runs on this machine, as root or as our own
/// user.
pub fn check_own_user_or_root(stream: &Stream) -> Result<(), UntrustedPeer> {
    match peer_user(stream).map_err(UntrustedPeer::UnknownUser)? {
        None => Err(UntrustedPeer::OtherMachine),
        Some(user) if may_be_unmapped(user) => Err(UntrustedPeer::UnknownUser(io::Error::other(
            format!("the ID {user} stands for everyone outside the listener's user namespace"),
        ))),
        Some(user) if is_own_user_or_root(user) => Ok(()),
        Some(user) => Err(UntrustedPeer::OtherUser(user)),
    }
}

pub(crate) fn is_own_user_or_root(user: u32) -> bool {
    user == ROOT || user == own_user()
}

/// Whether `user` might stand for several users. The kernel reports all users that have no ID in
/// our user namespace as one *overflow user*, and that can be our own ID too.
fn may_be_unmapped(user: u32) -> bool {
    static OVERFLOW_USER: LazyLock<u32> = LazyLock::new(|| {
        let text = fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
        text.trim().parse().unwrap_or(DEFAULT_OVERFLOW_USER)
    });
    if user != *OVERFLOW_USER {
        return false;
    }
    let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let maps_everyone = map.split_whitespace().eq(["0", "0", "4294967295"]);
    !maps_everyone
}

/// Returns the user ID of the process at the other end of a connection, or `None` if the peer is on
/// another machine.
///
/// Fails if the kernel can't tell us, for example because the peer has already closed the
/// connection.
fn peer_user(stream: &Stream) -> io::Result<Option<u32>> {
    if stream.peer_user.is_some() {
        return Ok(stream.peer_user);
    }
    let Some((local, peer)) = stream.addresses()? else {
        return Ok(Some(PeerProcess::of(stream)?.user));
    };
    if !is_same_machine(local, peer) {
        return Ok(None);
    }
    let user = socket_table::peer_user(local, peer)?;
    // This fails if the peer has reset the connection by now. We might then have found another
    // user's socket, which has reused the port.
    stream.peer_addr()?;
    match user {
        Some(user) => Ok(Some(user)),
        None => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no process of this machine has its socket",
        )),
    }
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
                 the server: set security.server_user only if you trust that user with your data"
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
    is_own_user_or_root(user) || credentials.server_users.contains(&user)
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
    fn admission_without_a_secret_depends_on_the_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let near = TcpStream::connect(address).unwrap();
        let far = Stream::from(listener.accept().unwrap().0);
        check_user_without_secret(&far).unwrap();
        drop(near);
        let message = check_user_without_secret(&far).unwrap_err().to_string();
        assert!(
            message.contains("the user of this process is unknown"),
            "{message}"
        );
        if !is_root_or_skip("only root can act as another user") {
            return;
        }
        let connect = || {
            set_thread_res_uid(Uid::from_raw(7), Uid::from_raw(7), Uid::from_raw(7)).unwrap();
            TcpStream::connect(address).unwrap()
        };
        let _near = std::thread::scope(|scope| scope.spawn(connect).join().unwrap());
        let far = Stream::from(listener.accept().unwrap().0);
        let message = check_user_without_secret(&far).unwrap_err().to_string();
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
