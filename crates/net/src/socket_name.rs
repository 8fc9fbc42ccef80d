//! Names of Unix sockets that no other user can take away.
//!
//! Every user of a machine can bind any name in the abstract namespace. A process that finds its
//! name taken listens on a *substitute*: a prefix that follows from the name, and 128 random bits.
//! A peer that finds no trusted user at the name looks for substitutes in the kernel's table.
//! docs/protocol.md has the bytes.
//!
//! Promises:
//! - The name itself is used if it is free.
//! - A name is also a lock: a user has one listener for it and its substitutes together.
//! - A peer sends nothing to a listener of a user that it does not trust, and never waits for one
//!   that the table shows as such.
//!
//! Caveat: the table is no snapshot, so a look can miss a socket while others close. The lock only
//! saves work, and no rule about memory depends on it.

use std::io::{self, ErrorKind};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::peer::{PeerProcess, own_user};
use crate::socket::unix_table::{UnixEntry, unix_listeners};
use crate::{Cancellation, Stream};

/// Bytes of a name with which its substitutes begin. With the rest, they have at most 106 of 107
/// possible bytes.
const KEPT_BYTES: usize = 56;
/// Hexadecimal digits of the name's hash in a substitute.
const HASH_DIGITS: usize = 16;
/// Attempts to take a name for which other processes of this user compete.
const ATTEMPTS: usize = 32;
/// Maximum delay between these attempts, in microseconds.
const MAX_ATTEMPT_DELAY_US: u32 = 2000;
/// Connections that wait for `accept`. In a longer queue, a peer would wait longer behind a flood.
const BACKLOG: i32 = 1024;
/// Delay between attempts to get into the full queue of a listener.
const FULL_QUEUE_DELAY: Duration = Duration::from_millis(2);

/// Listens on `name`, or on a substitute if another user has it.
///
/// # Errors
/// `AddrInUse` if this user has a listener for the name already.
pub fn listen(name: &str) -> io::Result<UnixListener> {
    for _ in 0..ATTEMPTS {
        if has_own_listener(name, None) {
            break;
        }
        let (socket, bound) = bind_or_substitute(name)?;
        // Each process listens before it looks, so at least one of two sees the other.
        if !has_own_listener(name, Some(&bound)) {
            return Ok(socket);
        }
        drop(socket);
        let delay_us = getrandom::u32().map_err(io::Error::other)? % MAX_ATTEMPT_DELAY_US;
        std::thread::sleep(Duration::from_micros(delay_us.into()));
    }
    Err(Errno::ADDRINUSE.into())
}

/// Connects to a trusted user's listener for `name`. Waits until `deadline` while its queue is
/// full.
///
/// # Errors
/// As for [`try_connect`].
pub fn connect(
    name: &str,
    is_trusted: impl Fn(u32) -> bool,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Stream> {
    cancellation.check_again()?;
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

/// Connects to a trusted user's listener for `name`, without a wait. The socket does not block.
///
/// # Errors
/// `ConnectionRefused` if there is no such listener, and `WouldBlock` if its queue is full.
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

/// Listens on `name` itself.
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

/// Whether this user listens for `name`, except on the socket with the name `known`.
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

/// Listeners of all users on `name` and its substitutes. Without a table, only the name itself can
/// be tried.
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
            within(Duration::from_secs(60)).unwrap();
        });
    }
}
