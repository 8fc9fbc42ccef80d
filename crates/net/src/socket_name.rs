//! Abstract Unix socket names that other users can't block by binding them first.
//!
//! Any local user can bind any name in the abstract namespace. If a process finds its name taken,
//! it listens on a *substitute* instead: a prefix derived from the name, followed by 128 random
//! bits. A client that finds no trusted listener on the real name searches the kernel's socket
//! table for substitutes. `docs/internals/protocol.md` specifies their format.
//!
//! - We always use the real name if it is free.
//! - A name also acts as a per-user lock: each user can have only one listener on the name and its
//!   substitutes combined.
//! - A client sends nothing to a listener that belongs to an untrusted user. It doesn't wait for
//!   such a listener either, provided that the socket table shows the owner.
//!
//! Reading the socket table isn't atomic, so a scan can miss a socket while other sockets are being
//! closed. The lock is therefore best effort. It only avoids duplicate work, and the consistency of
//! the shared memory never depends on it.

use std::io::{self, ErrorKind};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::peer::{PeerProcess, own_user};
use crate::socket::unix_table::{UnixEntry, unix_listeners};
use crate::{Cancellation, Stream};

/// How many bytes of the real socket name we keep at the start of a substitute name. Together with
/// the hash and the random suffix, this uses at most 106 of the 107 available bytes.
const KEPT_BYTES: usize = 56;
/// Number of hexadecimal digits of the real name's hash that a substitute name includes.
const HASH_DIGITS: usize = 16;
/// How many times we try to acquire a socket name when other processes of the same user are racing
/// for it.
const ATTEMPTS: usize = 32;
/// Upper bound in microseconds on the random backoff between attempts to acquire a socket name.
const MAX_ATTEMPT_DELAY_US: u32 = 2000;
/// Length of the accept queue. A longer queue would only make legitimate peers wait longer behind a
/// connection flood.
const BACKLOG: i32 = 1024;
/// How long to wait before retrying when a listener's accept queue is full.
const FULL_QUEUE_DELAY: Duration = Duration::from_millis(2);

/// Listens on `name`, or on a randomized substitute name if another user has taken `name`.
///
/// # Errors
/// `AddrInUse` if this user is already listening on the name or on a substitute for it.
pub fn listen(name: &str) -> io::Result<UnixListener> {
    for _ in 0..ATTEMPTS {
        if has_own_listener(name, None) {
            break;
        }
        let (socket, bound) = bind_or_substitute(name)?;
        // Another process of this user may be racing us. Each process starts listening before it
        // checks for others, so at least one of the two sees the other and backs off.
        if !has_own_listener(name, Some(&bound)) {
            return Ok(socket);
        }
        drop(socket);
        let delay_us = getrandom::u32().map_err(io::Error::other)? % MAX_ATTEMPT_DELAY_US;
        std::thread::sleep(Duration::from_micros(delay_us.into()));
    }
    Err(Errno::ADDRINUSE.into())
}

/// Connects to a trusted user's listener on `name` or on a substitute for it. While the listener's
/// accept queue is full, retries until `deadline`.
///
/// # Errors
/// The same as for [`try_connect`].
pub fn connect(
    name: &str,
    is_trusted: impl Fn(u32) -> bool,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Stream> {
    cancellation.check_if_already_cancelled()?;
    let socket = loop {
        match try_connect(name, &is_trusted) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                cancellation.sleep(FULL_QUEUE_DELAY)?;
            }
            connected => break connected?,
        }
    };
    socket.set_nonblocking(false)?;
    Ok(socket.into())
}

/// Connects to a trusted user's listener on `name` or on a substitute for it, without waiting. The
/// returned socket is non-blocking.
///
/// # Errors
/// `ConnectionRefused` if there is no such listener, and `WouldBlock` if its accept queue is full.
pub fn try_connect(name: &str, is_trusted: impl Fn(u32) -> bool) -> io::Result<UnixStream> {
    if let Ok(socket) = connect_exactly(name, &is_trusted) {
        return Ok(socket);
    }
    let mut failure = Errno::CONNREFUSED.into();
    for entry in listeners(name)
        .iter()
        .filter(|entry| entry.user.is_none_or(&is_trusted))
    {
        match connect_exactly(&entry.name, &is_trusted) {
            Ok(socket) => return Ok(socket),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Listens on exactly `name`, without falling back to a substitute name if it is taken.
pub(crate) fn bind_exactly(name: &str) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&address(name)?)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_or_substitute(name: &str) -> io::Result<(UnixListener, String)> {
    match bind_exactly(name) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {}
        bound => return Ok((bound?, name.to_owned())),
    }
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let substitute = format!(
        "{}{:032x}",
        substitute_prefix(name),
        u128::from_le_bytes(random)
    );
    Ok((bind_exactly(&substitute)?, substitute))
}

fn connect_exactly(name: &str, is_trusted: impl Fn(u32) -> bool) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.connect(&address(name)?)?;
    if !is_trusted(PeerProcess::of_socket(&socket)?.user) {
        return Err(Errno::CONNREFUSED.into());
    }
    Ok(socket.into())
}

/// Whether our own user is listening on `name` or on a substitute for it. The socket named `known`
/// is ignored.
fn has_own_listener(name: &str, known: Option<&str>) -> bool {
    let is_own_user = |user| user == own_user();
    let is_own = |entry: &UnixEntry| match entry.user {
        Some(user) => is_own_user(user),
        None => connect_exactly(&entry.name, is_own_user).is_ok(),
    };
    listeners(name)
        .iter()
        .filter(|entry| Some(&*entry.name) != known)
        .any(is_own)
}

/// Lists every user's listeners on `name` and its substitutes. If the kernel's socket table is
/// unavailable, we can't discover substitutes, and return just `name` as a candidate to try.
fn listeners(name: &str) -> Vec<UnixEntry> {
    let prefix = substitute_prefix(name);
    let listed = unix_listeners(|found| found == name || found.starts_with(&prefix));
    listed.unwrap_or_else(|_| {
        vec![UnixEntry {
            name: name.to_owned(),
            user: None,
        }]
    })
}

fn substitute_prefix(name: &str) -> String {
    let kept = &name[..name.floor_char_boundary(KEPT_BYTES)];
    let hash = blake3::hash(name.as_bytes()).to_hex();
    format!("{kept}~{}.", &hash[..HASH_DIGITS])
}

fn address(name: &str) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0{name}"))
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::sync::Barrier;

    use mcomp_test_support::skip::is_root_or_skip;
    use mcomp_test_support::stranger::{Grip, hold_name};
    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    fn unique(purpose: &str) -> String {
        format!("mcomp-net-name.{purpose}.{}", std::process::id())
    }

    fn name_of(listener: &UnixListener) -> String {
        String::from_utf8(
            listener
                .local_addr()
                .unwrap()
                .as_abstract_name()
                .unwrap()
                .to_vec(),
        )
        .unwrap()
    }

    fn connect_to_own(name: &str) -> io::Result<UnixStream> {
        try_connect(name, |user| user == own_user())
    }

    #[test]
    fn substitutes_are_as_documented() {
        assert_eq!(
            substitute_prefix("mcomp.demo.0.7401.127.0.0.1"),
            "mcomp.demo.0.7401.127.0.0.1~f39f9e2871c7f527."
        );
        let long = "é".repeat(53);
        assert_ne!(
            substitute_prefix(&format!("{long}a")),
            substitute_prefix(&format!("{long}b"))
        );
        assert!(substitute_prefix(&long).len() + 32 <= 107);
    }

    #[test]
    fn a_free_name_is_used_and_is_a_lock() {
        let name = unique("free");
        assert_eq!(
            connect_to_own(&name).unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
        let listener = listen(&name).unwrap();
        assert_eq!(name_of(&listener), name);
        assert_eq!(listen(&name).unwrap_err().kind(), ErrorKind::AddrInUse);
    }

    #[test]
    fn a_stranger_hides_no_listener_and_opens_no_lock() {
        if !is_root_or_skip("only root can act as another user") {
            return;
        }
        for grip in Grip::ALL {
            let name = unique(&format!("{grip:?}"));
            let look_alike = |number: usize| format!("{}{number:032x}", substitute_prefix(&name));
            let _look_alikes: Vec<_> = (0..60)
                .map(|number| hold_name(&look_alike(number), grip))
                .collect();
            let held = hold_name(&name, grip);
            assert_eq!(
                connect_to_own(&name).unwrap_err().kind(),
                ErrorKind::ConnectionRefused,
                "{grip:?}"
            );
            let listener = listen(&name).unwrap();
            let check = || {
                let reached = connect_to_own(&name).unwrap().peer_addr().unwrap();
                assert_eq!(
                    reached.as_abstract_name(),
                    Some(name_of(&listener).as_bytes()),
                    "{grip:?}"
                );
                assert_eq!(
                    listen(&name).unwrap_err().kind(),
                    ErrorKind::AddrInUse,
                    "{grip:?}"
                );
            };
            check();
            drop(held);
            check();
        }
    }

    #[test]
    fn one_of_many_competitors_gets_a_name() {
        for is_taken in [false, true] {
            let name = unique(&format!("race.{is_taken}"));
            let bound = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
            if is_taken {
                bound.bind(&address(&name).unwrap()).unwrap();
            }
            let start = Barrier::new(16);
            let compete = || {
                start.wait();
                listen(&name).map_err(|error| assert_eq!(error.kind(), ErrorKind::AddrInUse))
            };
            let winners: Vec<UnixListener> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..16).map(|_| scope.spawn(compete)).collect();
                threads
                    .into_iter()
                    .filter_map(|thread| thread.join().unwrap().ok())
                    .collect()
            });
            assert_eq!(winners.len(), 1);
        }
    }

    #[test]
    fn the_wait_for_a_full_queue_has_a_deadline() {
        let name = unique("queue");
        let listener = listen(&name).unwrap();
        socket2::SockRef::from(&listener).listen(0).unwrap();
        let _first = connect_to_own(&name).unwrap();
        let within = |time| {
            connect(
                &name,
                |_| true,
                Instant::now() + time,
                &Cancellation::default(),
            )
        };
        assert_eq!(
            within(Duration::from_millis(20)).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        std::thread::scope(|scope| {
            scope.spawn(|| listener.accept().unwrap());
            within(TIMEOUT).unwrap();
        });
    }
}
