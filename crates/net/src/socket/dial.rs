//! Connects TCP and Unix sockets. Every step has a deadline and can be cancelled.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mcomp_process::Descriptor;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::cancel::is_timeout;
use crate::{Cancellation, resolve};

/// The longest that we wait for one address before also trying the host's next one, as in Happy
/// Eyeballs (RFC 8305). An unreachable address therefore causes only a short delay.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);

/// Whether all addresses of `host:port` refuse a connection, which proves that nothing listens on
/// the port. Waits up to a second for the DNS, and for each address.
pub fn refuses_connections(address: &str) -> bool {
    let never = Cancellation::default();
    let deadline = || Instant::now() + Duration::from_secs(1);
    let is_refused = |address| {
        tcp(vec![address], deadline(), &never)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    };
    resolve(address, deadline(), &never).is_ok_and(|found| found.into_iter().all(is_refused))
}

/// Connects to one of a host's addresses. We start staggered, concurrent attempts and return the
/// first socket that connects.
///
/// An address that stays silent gets a second attempt, while the first one continues. TCP itself
/// repeats a lost SYN or SYN-ACK only after a second, which is later than many of our deadlines,
/// such as that for failing over to another replica.
pub(crate) fn tcp(
    addresses: Vec<SocketAddr>,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Descriptor<Socket>> {
    let mut planned = VecDeque::from(addresses.repeat(2));
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    let mut pending = Vec::new();
    let mut next_at = Instant::now();
    loop {
        if pending.is_empty() || Instant::now() >= next_at {
            if let Some(address) = planned.pop_front() {
                match begin(&address) {
                    Ok(socket) => pending.push(Attempt { address, socket }),
                    Err(error) => {
                        planned.retain(|other| *other != address);
                        last = error;
                    }
                }
            } else if pending.is_empty() {
                return Err(last);
            }
            next_at = next_attempt(Instant::now(), deadline, planned.len());
            if pending.is_empty() {
                continue;
            }
        }
        let until = if planned.is_empty() {
            deadline
        } else {
            next_at.min(deadline)
        };
        let ready = cancellation.wait(until, |time| first_ready(&pending, time))?;
        if let Some(ready) = ready {
            let Attempt { address, socket } = pending.swap_remove(ready);
            match finish(socket) {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
            // We have the answer for this address, so we don't wait for its other attempt.
            planned.retain(|other| *other != address);
            pending.retain(|other| other.address != address);
        } else if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// A non-blocking connect that is in progress.
struct Attempt {
    address: SocketAddr,
    socket: Descriptor<Socket>,
}

/// Returns when to start the next of the `remaining` attempts. We shorten the delay if necessary,
/// so that all of them start before the deadline.
fn next_attempt(now: Instant, deadline: Instant, remaining: usize) -> Instant {
    let share = deadline.saturating_duration_since(now) / (remaining as u32 + 1);
    now + NEXT_ADDRESS.min(share)
}

/// Starts a non-blocking connect. The socket becomes writable when the attempt has succeeded or
/// failed.
fn begin(address: &SocketAddr) -> io::Result<Descriptor<Socket>> {
    let socket = open(Domain::for_address(*address))?;
    socket.set_nonblocking(true)?;
    match socket.connect(&SockAddr::from(*address)) {
        Err(error) if error.raw_os_error() != Some(Errno::INPROGRESS.raw_os_error()) => Err(error),
        _ => Ok(socket),
    }
}

/// Waits up to `time` for one of the connection attempts to succeed or fail, and returns its index.
fn first_ready(attempts: &[Attempt], time: Duration) -> Option<usize> {
    let mut events: Vec<_> = attempts
        .iter()
        .map(|attempt| PollFd::new(&attempt.socket, PollFlags::OUT))
        .collect();
    let time = Timespec {
        tv_sec: time.as_secs().cast_signed(),
        tv_nsec: time.subsec_nanos().into(),
    };
    // On an error such as `EINTR`, we return `None` and the caller polls again.
    poll(&mut events, Some(&time)).ok()?;
    events.iter().position(|event| !event.revents().is_empty())
}

/// Checks the result of a non-blocking connect, and switches the socket back to blocking mode.
fn finish(socket: Descriptor<Socket>) -> io::Result<Descriptor<Socket>> {
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    socket.set_nonblocking(false)?;
    // Detect a TCP self-connection. If nothing is listening on a loopback port, the kernel can pick
    // that same port as our source port, and the socket then connects to itself.
    if socket.local_addr()? == socket.peer_addr()? {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "no process listens there",
        ));
    }
    socket.set_tcp_nodelay(true)?;
    Ok(socket)
}

/// Connects to the Unix socket `name` in the abstract namespace.
pub(crate) fn unix(
    name: &str,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Descriptor<Socket>> {
    let socket = open(Domain::UNIX)?;
    let address = SockAddr::unix(format!("\0{name}"))?;
    // `connect` blocks while the listener's accept queue is full, which could be forever if that
    // process is frozen. The socket's write timeout bounds this wait: see unix(7), and
    // `SO_SNDTIMEO` in socket(7).
    let connected = cancellation.wait(deadline, |time| {
        let limited = socket.set_write_timeout(Some(time.max(Duration::from_millis(1))));
        match limited.and_then(|()| socket.connect(&address)) {
            Err(error) if is_timeout(&error) || error.kind() == io::ErrorKind::Interrupted => None,
            connected => Some(connected),
        }
    })?;
    connected.unwrap_or_else(|| Err(io::ErrorKind::WouldBlock.into()))?;
    socket.set_write_timeout(None)?;
    Ok(socket)
}

fn open(domain: Domain) -> io::Result<Descriptor<Socket>> {
    Ok(Socket::new(domain, Type::STREAM, None)?.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use mcomp_test_support::wait::{TIMEOUT, wait_until};
    use socket2::SockRef;

    use super::*;

    fn connect(address: &str, timeout: Duration) -> io::Result<Descriptor<Socket>> {
        let deadline = Instant::now() + timeout;
        let cancellation = Cancellation::default();
        tcp(
            resolve(address, deadline, &cancellation)?,
            deadline,
            &cancellation,
        )
    }

    #[test]
    fn all_addresses_of_a_name_are_tried() {
        // `localhost` may also be ::1, where no process listens.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let stream = connect(&address, TIMEOUT).unwrap();
        assert_eq!(
            stream.peer_addr().unwrap(),
            listener.local_addr().unwrap().into()
        );
    }

    /// Returns a listener that answers no further peer, and the connection that fills its queue.
    /// The kernel drops the packets of other peers while the queue is full.
    fn silent_listener() -> (TcpListener, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        SockRef::from(&listener).listen(0).unwrap();
        let queued = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // `connect` can return before the connection has entered the queue.
        poll(&mut [PollFd::new(&listener, PollFlags::IN)], None).unwrap();
        (listener, queued)
    }

    #[test]
    fn silent_addresses_leave_time_for_the_others() {
        // With the usual delay for each address, the last one would be tried after the deadline.
        let mut now = Instant::now();
        let deadline = now + 4 * NEXT_ADDRESS;
        for remaining in (1..=8).rev() {
            now = next_attempt(now, deadline, remaining);
        }
        assert!(now + NEXT_ADDRESS / 4 < deadline);
        assert_eq!(next_attempt(now, now + TIMEOUT, 8), now + NEXT_ADDRESS);

        let (silent, _queued) = silent_listener();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let addresses = vec![silent.local_addr().unwrap(), address];
        let stream = tcp(
            addresses,
            Instant::now() + TIMEOUT,
            &Cancellation::default(),
        )
        .unwrap();
        assert_eq!(stream.peer_addr().unwrap(), address.into());
    }

    #[test]
    fn a_silent_address_gets_a_second_attempt() {
        let (silent, _queued) = silent_listener();
        let address = silent.local_addr().unwrap();
        let dialing = std::thread::spawn(move || connect(&address.to_string(), TIMEOUT));
        // In this table, the peer's port is followed by the state, and 02 is SYN_SENT.
        let unanswered = format!(":{:04X} 02 ", address.port());
        wait_until("two attempts are in progress", || {
            let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
            table.matches(&unanswered).count() == 2
        });
        drop(silent);
        let error = dialing.join().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn silent_addresses_have_a_deadline() {
        let limit = Duration::from_millis(20);
        let (silent, _queued) = silent_listener();
        let error = connect(&silent.local_addr().unwrap().to_string(), limit).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(error.raw_os_error(), None, "we give up before the kernel");
    }
}
