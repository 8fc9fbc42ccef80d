//! Lists the Unix stream sockets that are listening in the abstract namespace.
//!
//! sock_diag(7) reports these sockets together with their owners. Sandboxes may forbid it, so we
//! fall back to the table in `/proc`. That table doesn't show owners, and a socket name containing
//! a newline can forge an entry in it. The only reliable way to learn a listener's user is
//! therefore to connect to it.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// The size of `struct nlmsghdr`, which is also the size of `struct unix_diag_msg`.
const HEADER_BYTES: usize = 16;
/// The largest netlink reply that the kernel sends in one datagram.
const REPLY_BYTES: usize = 32 << 10;
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// A Unix socket that is listening in this network namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnixEntry {
    /// The socket's abstract name, without the leading NUL.
    pub(crate) name: String,
    /// The ID of the user who created the socket, if the kernel reports it.
    pub(crate) user: Option<u32>,
}

/// Lists the listening abstract Unix sockets whose names satisfy `is_wanted`.
pub(crate) fn unix_listeners(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<UnixEntry>> {
    ask_kernel(&is_wanted).or_else(|_| read_proc(&is_wanted))
}

#[expect(
    clippy::host_endian_bytes,
    reason = "netlink uses the byte order of the processor"
)]
fn ask_kernel(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<UnixEntry>> {
    const REQUEST_BYTES: u32 = 40;
    const NLM_F_REQUEST_DUMP: u16 = 0x301;
    const NLMSG_DONE: u16 = 3;
    const LISTENING: u32 = 1 << 10;
    const SHOW_NAME_AND_USER: u32 = 0x41;
    let request = [
        // `struct nlmsghdr`, with the sequence number and port ID set to zero.
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST_DUMP.to_ne_bytes(),
        &[0; 8],
        // `struct unix_diag_req`, with the inode and cookie set to zero because we list all
        // listeners.
        &[AddressFamily::UNIX.as_raw() as u8, 0, 0, 0],
        &LISTENING.to_ne_bytes(),
        &[0; 4],
        &SHOW_NAME_AND_USER.to_ne_bytes(),
        &[0; 8],
    ];
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    send(&kernel, &request.concat(), SendFlags::empty())?;
    let mut reply = vec![0; REPLY_BYTES];
    let mut found = Vec::new();
    loop {
        // We don't have to wait, because the kernel queued this part of the reply during our
        // previous `send` or `recv`.
        let (len, _) = recv(&kernel, &mut reply[..], RecvFlags::DONTWAIT)?;
        let mut rest = &reply[..len];
        while let Some((kind, body)) = take_message(&mut rest) {
            match kind {
                SOCK_DIAG_BY_FAMILY => {
                    found.extend(parse_message(body).filter(|entry| is_wanted(&entry.name)))
                }
                NLMSG_DONE if body.starts_with(&[0; 4]) => return Ok(found),
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
        }
    }
}

/// Splits the first netlink message off `bytes`, and returns its type and payload.
#[expect(
    clippy::host_endian_bytes,
    reason = "netlink uses the byte order of the processor"
)]
fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let len = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let body = bytes.get(HEADER_BYTES..len)?;
    let kind = u16::from_ne_bytes([bytes[4], bytes[5]]);
    *bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, body))
}

/// Parses a `struct unix_diag_msg` and its attributes. Returns `None` unless it describes a stream
/// socket with an abstract name.
#[expect(
    clippy::host_endian_bytes,
    reason = "netlink uses the byte order of the processor"
)]
fn parse_message(message: &[u8]) -> Option<UnixEntry> {
    const UNIX_DIAG_NAME: u16 = 0;
    const UNIX_DIAG_UID: u16 = 7;
    let mut attributes = message.get(HEADER_BYTES..)?;
    if u32::from(message[1]) != SocketType::STREAM.as_raw() {
        return None;
    }
    let mut name = None;
    let mut user = None;
    while let Some(head) = attributes.first_chunk::<4>() {
        let len = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = attributes.get(head.len()..len)?;
        match u16::from_ne_bytes([head[2], head[3]]) {
            UNIX_DIAG_NAME => name = value.strip_prefix(b"\0"),
            UNIX_DIAG_UID => user = value.first_chunk().copied().map(u32::from_ne_bytes),
            _ => {}
        }
        attributes = attributes
            .get(len.next_multiple_of(4)..)
            .unwrap_or_default();
    }
    Some(UnixEntry {
        name: str::from_utf8(name?).ok()?.to_owned(),
        user,
    })
}

fn read_proc(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<UnixEntry>> {
    let mut found = Vec::new();
    for line in BufReader::new(File::open("/proc/thread-self/net/unix")?).split(b'\n') {
        found.extend(parse_line(&line?).filter(|entry| is_wanted(&entry.name)));
    }
    Ok(found)
}

/// Parses a line of `/proc/net/unix`, and returns `None` unless it describes a listening stream
/// socket with an abstract name, such as:
///
/// ```text
/// 0000000000000000: 00000002 00000000 00010000 0001 01 4711 @name
/// ```
fn parse_line(line: &[u8]) -> Option<UnixEntry> {
    let (numbers, name) = str::from_utf8(line).ok()?.split_once(" @")?;
    let is_stream_listener = numbers.contains(" 00010000 0001 ");
    is_stream_listener.then(|| UnixEntry {
        name: name.to_owned(),
        user: None,
    })
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};

    use mcomp_test_support::skip::skip;

    use super::*;
    use crate::own_user;

    #[test]
    fn both_tables_have_the_listeners() {
        let prefix = format!("mcomp-net-table.{}.", std::process::id());
        let address =
            |end: &[u8]| SocketAddr::from_abstract_name([prefix.as_bytes(), end].concat()).unwrap();
        let _listeners =
            [&b"one"[..], b"\xff"].map(|end| UnixListener::bind_addr(&address(end)).unwrap());
        let _datagrams = UnixDatagram::bind_addr(&address(b"two")).unwrap();
        let is_wanted = |name: &str| name.starts_with(&prefix);
        let name = format!("{prefix}one");
        // Reading the table isn't atomic, and other tests open sockets concurrently.
        let lists = |entry: UnixEntry, list: &dyn Fn() -> io::Result<Vec<UnixEntry>>| {
            (0..10).any(|_| list().unwrap() == [entry.clone()])
        };
        assert!(lists(
            UnixEntry {
                name: name.clone(),
                user: None
            },
            &|| read_proc(is_wanted)
        ));
        if ask_kernel(is_wanted).is_err() {
            return skip("this kernel has no sock_diag for Unix sockets");
        }
        assert!(lists(
            UnixEntry {
                name,
                user: Some(own_user())
            },
            &|| ask_kernel(is_wanted)
        ));
    }
}
