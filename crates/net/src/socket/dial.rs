//! Connecting to TCP and Unix sockets, with a timeout for everything, also for the lookup of a
//! name.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_process::{Descriptor, thread};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, SockRef, Socket, Type};

use crate::Cancellation;
use crate::cancel::is_timeout;

/// Longest time before the next address of a name is tried too, as in RFC 8305. So an address
/// without a route costs little.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);

/// Finds the addresses of `host:port`.
///
/// The name service of the system has timeouts of its own, which can be longer. So a thread asks
/// it, and is abandoned at the deadline.
pub fn resolve(
    address: &str,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (send, receive) = channel();
    let name = address.to_owned();
    thread::spawn(c"mcomp-resolve", move || {
        // An error means that the caller has given up.
        let _ = send.send(name.to_socket_addrs().map(Vec::from_iter));
    })?;
    let found = cancellation.wait(deadline, |time| match receive.recv_timeout(time) {
        Err(RecvTimeoutError::Timeout) => None,
        found => found.ok(),
    })?;
    found.unwrap_or_else(|| {
        let message = format!("the name service did not find {address} in time");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })
}

/// Connects to one of the addresses of a name. All are tried, each a little after the one before
/// it.
pub(crate) fn tcp(
    addresses: Vec<SocketAddr>,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Descriptor<TcpStream>> {
    let mut addresses = addresses.into_iter();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    let mut pending = Vec::new();
    let mut next_at = Instant::now();
    loop {
        if pending.is_empty() || Instant::now() >= next_at {
            match addresses.next().map(|address| begin(&address)) {
                Some(Ok(socket)) => pending.push(socket),
                Some(Err(error)) => last = error,
                None if pending.is_empty() => return Err(last),
                None => {}
            }
            // Each remaining address gets its turn before the deadline.
            let share =
                deadline.saturating_duration_since(Instant::now()) / (addresses.len() as u32 + 1);
            next_at = Instant::now() + NEXT_ADDRESS.min(share);
            if pending.is_empty() {
                continue;
            }
        }
        let until = if addresses.len() > 0 {
            next_at.min(deadline)
        } else {
            deadline
        };
        let ready = cancellation.wait(until, |time| first_ready(&pending, time))?;
        match ready.map(|ready| finish(pending.swap_remove(ready))) {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(error)) => last = error,
            None if Instant::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
            None => {}
        }
    }
}

/// Begins to connect. The socket is writable when the result is known.
fn begin(address: &SocketAddr) -> io::Result<Descriptor<TcpStream>> {
    let socket = open::<TcpStream>(Domain::for_address(*address))?;
    socket.set_nonblocking(true)?;
    match SockRef::from(&socket).connect(&SockAddr::from(*address)) {
        Err(error) if error.raw_os_error() != Some(Errno::INPROGRESS.raw_os_error()) => Err(error),
        _ => Ok(socket),
    }
}

/// Index of a socket whose result is known. Waits for it at most for `time`.
fn first_ready(sockets: &[Descriptor<TcpStream>], time: Duration) -> Option<usize> {
    let mut events: Vec<_> = sockets
        .iter()
        .map(|socket| PollFd::new(socket, PollFlags::OUT))
        .collect();
    let time = Timespec {
        tv_sec: time.as_secs().cast_signed(),
        tv_nsec: time.subsec_nanos().into(),
    };
    // After an error, such as an interruption, the caller tries again.
    poll(&mut events, Some(&time)).ok()?;
    events.iter().position(|event| !event.revents().is_empty())
}

fn finish(socket: Descriptor<TcpStream>) -> io::Result<Descriptor<TcpStream>> {
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    socket.set_nonblocking(false)?;
    // On loopback, a socket without a listener can connect to itself: the kernel may choose the
    // destination port as its local one.
    if socket.local_addr()? == socket.peer_addr()? {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "no process listens there",
        ));
    }
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Connects to a name in the abstract namespace.
pub(crate) fn unix(
    name: &str,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Descriptor<UnixStream>> {
    let socket = open::<UnixStream>(Domain::UNIX)?;
    let address = SockAddr::unix(format!("\0{name}"))?;
    // `connect` waits for space in the listener's queue, which a frozen process never makes. The
    // write timeout limits this wait: see unix(7), and SO_SNDTIMEO in socket(7).
    let connected = cancellation.wait(deadline, |time| {
        let limited = socket.set_write_timeout(Some(time.max(Duration::from_millis(1))));
        match limited.and_then(|()| SockRef::from(&socket).connect(&address)) {
            Err(error) if is_timeout(&error) || error.kind() == io::ErrorKind::Interrupted => None,
            connected => Some(connected),
        }
    })?;
    connected.unwrap_or_else(|| Err(io::ErrorKind::WouldBlock.into()))?;
    socket.set_write_timeout(None)?;
    Ok(socket)
}

fn open<T: AsFd + From<OwnedFd>>(domain: Domain) -> io::Result<Descriptor<T>> {
    let socket = OwnedFd::from(Socket::new(domain, Type::STREAM, None)?);
    Ok(T::from(socket).into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn connect(address: &str, timeout: Duration) -> io::Result<Descriptor<TcpStream>> {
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
        let stream = connect(&address, Duration::from_secs(10)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
    }

    /// With the usual delay for each address, the last one would be tried after the deadline.
    #[test]
    fn silent_addresses_leave_time_for_the_others() {
        let [silent, listener] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [silent_address, address] =
            [&silent, &listener].map(|listener| listener.local_addr().unwrap());
        // The kernel drops the packets of further peers while the queue is full.
        SockRef::from(&silent).listen(0).unwrap();
        let _queued = TcpStream::connect(silent_address).unwrap();
        let addresses = [vec![silent_address; 8], vec![address]].concat();
        let attempt = |_| {
            tcp(
                addresses.clone(),
                Instant::now() + 4 * NEXT_ADDRESS,
                &Cancellation::default(),
            )
            .ok()
        };
        // On a loaded machine, an attempt may get too little time.
        let stream = (0..20).find_map(attempt).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), address);
    }

    #[test]
    fn names_and_silent_addresses_have_a_deadline() {
        let limit = Duration::from_millis(100);
        let began = Instant::now();
        // The first address is reserved for documentation (RFC 5737). Some networks reject packets
        // to it at once.
        for address in ["192.0.2.1:7401", "no-such-name.invalid:7401"] {
            connect(address, limit).unwrap_err();
        }
        assert!(
            began.elapsed() < Duration::from_secs(5),
            "{:?}",
            began.elapsed()
        );
    }
}
