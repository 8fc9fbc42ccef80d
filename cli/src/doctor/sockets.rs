//! Processes behind ports and Unix sockets, read from /proc like `ss -lp` does.
//!
//! Only sockets of this process's network namespace are found. The process behind a socket is visible only with the right
//! permissions.

use std::collections::HashMap;
use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

/// A process that holds a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) pid: u32,
    name: String,
}

impl Holder {
    /// Returns whether the process is named mcomp.
    pub(super) fn is_mcomp(&self) -> bool {
        self.name == "mcomp"
    }

    /// The fix that frees an address. Another cluster should not be stopped for it.
    pub(super) fn free_address(&self) -> String {
        match self.is_mcomp() {
            true => format!("choose another address in mcomp.cfg; or stop the other cluster: kill {}", self.pid),
            false => format!("kill {}", self.pid),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} ({})", self.pid, self.name)
    }
}

/// The process that listens on `address`, or on all addresses of its port.
pub(super) fn holder_of_tcp(address: SocketAddr) -> Option<Holder> {
    let matching = tcp_sockets().filter(|socket| {
        let ip = socket.address.ip().to_canonical();
        socket.address.port() == address.port() && (ip == address.ip() || ip.is_unspecified())
    });
    let mut matching: Vec<Socket> = matching.collect();
    matching.sort_by_key(|socket| !socket.listens);
    matching.into_iter().find_map(|socket| holder_of(socket.inode))
}

/// Addresses on which a process listens; none without permission to see them.
pub(super) fn addresses_of(pid: u32) -> Vec<SocketAddr> {
    let files: Vec<PathBuf> = open_files(pid).collect();
    let is_open = |socket: &Socket| socket.listens && files.contains(&link_to(socket.inode));
    tcp_sockets().filter(is_open).map(|socket| socket.address).collect()
}

/// Sockets of the abstract namespace, by name, with their inodes.
pub(super) fn abstract_names() -> HashMap<String, u64> {
    parse_unix(&fs::read_to_string("/proc/net/unix").unwrap_or_default())
}

/// The process with this socket; the oldest of several, because the others inherited the socket.
pub(super) fn holder_of(inode: u64) -> Option<Holder> {
    let link = link_to(inode);
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids: Vec<u32> = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable();
    let pid = pids.into_iter().find(|pid| open_files(*pid).any(|file| file == link))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(Holder { pid, name: name.trim_end().to_owned() })
}

/// Open files of a process, as links in /proc.
fn open_files(pid: u32) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read_link(file.path()).ok())
}

/// The link in /proc to an open socket.
fn link_to(inode: u64) -> PathBuf {
    format!("socket:[{inode}]").into()
}

/// A line of /proc/net/tcp or tcp6.
#[derive(Debug, PartialEq, Eq)]
struct Socket {
    address: SocketAddr,
    listens: bool,
    inode: u64,
}

fn tcp_sockets() -> impl Iterator<Item = Socket> {
    let texts = ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| fs::read_to_string(file).unwrap_or_default());
    texts.into_iter().flat_map(|text| text.lines().filter_map(parse_tcp).collect::<Vec<_>>())
}

/// Parses `sl local_address rem_address st tx:rx tr:tm retrnsmt uid timeout inode …`. All numbers except the inode are
/// hexadecimal.
fn parse_tcp(line: &str) -> Option<Socket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1)?.split_once(':')?;
    let address = SocketAddr::new(parse_ip(ip)?, u16::from_str_radix(port, 16).ok()?);
    // A closing connection belongs to no process and has inode 0.
    let inode = fields.get(9)?.parse().ok().filter(|inode| *inode != 0)?;
    Some(Socket { address, listens: *fields.get(3)? == "0A", inode })
}

/// Parses an address of the kernel: words of four bytes, each little-endian.
fn parse_ip(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok().map(u32::to_le_bytes);
    match hex.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            let bytes: [u8; 16] = words.concat().try_into().ok()?;
            Some(Ipv6Addr::from(bytes).into())
        }
        _ => None,
    }
}

/// Parses `Num: RefCount Protocol Flags Type St Inode Path`. A name in the abstract namespace starts with `@`.
fn parse_unix(text: &str) -> HashMap<String, u64> {
    let named = text.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let inode = fields.nth(6)?.parse().ok()?;
        Some((fields.next()?.strip_prefix('@')?.to_owned(), inode))
    });
    named.collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener};

    use super::*;

    #[test]
    fn lines_of_the_kernel_are_parsed() {
        let line = "   0: 0100007F:1CE9 00000000:0000 0A 00000000:00000000 00:00000000 00000000  0  0 4332789 1 0 100";
        let socket = Socket { address: "127.0.0.1:7401".parse().unwrap(), listens: true, inode: 4_332_789 };
        assert_eq!(parse_tcp(line), Some(socket));
        assert_eq!(parse_ip("B80D01200000000067452301EFCDAB89"), Some("2001:db8::123:4567:89ab:cdef".parse().unwrap()));
        assert_eq!(
            parse_tcp("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid"),
            None
        );
        assert_eq!(parse_tcp(&line.replace("4332789", "0")), None, "it belongs to no process");
        let text = "Num RefCount Protocol Flags Type St Inode Path\nf0: 2 0 10000 1 01 77 @mcomp.demo.0.7401\nf1: 3 0 0 1 3 5\n";
        assert_eq!(parse_unix(text), HashMap::from([("mcomp.demo.0.7401".to_owned(), 77)]));
    }

    #[test]
    fn own_sockets_are_found() {
        let pid = std::process::id();
        for (bound, asked) in [("127.0.0.1:0", "127.0.0.1"), ("0.0.0.0:0", "127.0.0.1")] {
            let listener = TcpListener::bind(bound).unwrap();
            let address = SocketAddr::new(asked.parse().unwrap(), listener.local_addr().unwrap().port());
            assert_eq!(holder_of_tcp(address).map(|holder| holder.pid), Some(pid), "{bound}");
            assert!(addresses_of(pid).contains(&listener.local_addr().unwrap()), "{bound}");
        }
        let name = format!("mcomp-doctor-test-{pid}");
        let _listener = UnixListener::bind_addr(&UnixAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert_eq!(holder_of(abstract_names()[&name]).map(|holder| holder.pid), Some(pid));
    }
}
