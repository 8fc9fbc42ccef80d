//! Processes behind ports and Unix sockets, read from /proc like `ss -lp` does.
//!
//! Only sockets of this process's network namespace are found. The process behind a socket is
//! visible only with the right permissions.

use std::collections::HashMap;
use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use mcomp_net::{SocketEntry, tcp_sockets};

/// A process that holds a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its id.
    pub pid: u32,
    name: String,
}

impl Holder {
    /// Returns whether the process is named mcomp.
    pub fn is_mcomp(&self) -> bool {
        self.name == "mcomp"
    }

    /// User of the process. `None` if it has ended.
    pub fn user(&self) -> Option<u32> {
        fs::metadata(format!("/proc/{}", self.pid))
            .ok()
            .map(|folder| folder.uid())
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} ({})", self.pid, self.name)
    }
}

/// The process that listens on `address`, or on all addresses of its port.
pub fn holder_of_tcp(address: SocketAddr) -> Option<Holder> {
    let mut matching: Vec<SocketEntry> = open_tcp_sockets()
        .filter(|socket| socket.is_bound_to(address))
        .collect();
    matching.sort_by_key(|socket| !socket.is_listening);
    matching
        .into_iter()
        .find_map(|socket| holder_of(socket.inode))
}

/// Addresses on which a process listens; none without permission to see them.
pub fn addresses_of(pid: u32) -> Vec<SocketAddr> {
    let files: Vec<PathBuf> = open_files(pid).collect();
    let is_open =
        |socket: &SocketEntry| socket.is_listening && files.contains(&link_to(socket.inode));
    open_tcp_sockets()
        .filter(is_open)
        .map(|socket| socket.local)
        .collect()
}

/// Sockets of the abstract namespace, by name, with their inodes.
pub fn abstract_names() -> HashMap<String, u64> {
    // A name may have any bytes.
    parse_unix(&String::from_utf8_lossy(
        &fs::read("/proc/net/unix").unwrap_or_default(),
    ))
}

/// The process with this socket; the oldest of several, because the others inherited the socket.
pub fn holder_of(inode: u64) -> Option<Holder> {
    let link = link_to(inode);
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids: Vec<u32> = processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();
    let pid = pids
        .into_iter()
        .find(|pid| open_files(*pid).any(|file| file == link))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(Holder {
        pid,
        name: name.trim_end().to_owned(),
    })
}

/// Returns whether all threads of a process are stopped by a signal.
pub fn is_frozen(pid: u32) -> bool {
    let Ok(mut threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.all(|thread| {
        let stat = thread
            .and_then(|thread| fs::read_to_string(thread.path().join("stat")))
            .unwrap_or_default();
        // The name before the state may contain spaces and brackets. It ends with the last bracket.
        let state = stat
            .rsplit(')')
            .next()
            .and_then(|rest| rest.trim_start().chars().next());
        matches!(state, Some('T' | 't'))
    })
}

/// Open files of a process, as links in /proc.
fn open_files(pid: u32) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    files.filter_map(|file| fs::read_link(file.path()).ok())
}

/// The link in /proc to an open socket.
fn link_to(inode: u64) -> PathBuf {
    format!("socket:[{inode}]").into()
}

/// TCP sockets that a process has; none if the table cannot be read.
fn open_tcp_sockets() -> impl Iterator<Item = SocketEntry> {
    tcp_sockets()
        .into_iter()
        .flatten()
        .filter(|socket| socket.inode != 0)
}

/// Parses `Num: RefCount Protocol Flags Type St Inode Path`. A name in the abstract namespace
/// starts with `@`.
fn parse_unix(text: &str) -> HashMap<String, u64> {
    const STREAM: &str = "0001";
    const UNCONNECTED: &str = "01";
    let named = text.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        // Connections have the name of their listener too, and each type of socket has names of its
        // own.
        let is_holder = (fields.nth(4)?, fields.next()?) == (STREAM, UNCONNECTED);
        if !is_holder {
            return None;
        }
        let inode = fields.next()?.parse().ok()?;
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
        let text = "Num RefCount Protocol Flags Type St Inode Path\nf0: 2 0 10000 0001 01 77 \
                    @mcomp.demo.0.7401\nf1: 3 0 0 0001 03 5 @mcomp.demo.0.7401\nf2: 2 0 0 0002 01 \
                    6 @other\n";
        assert_eq!(
            parse_unix(text),
            HashMap::from([("mcomp.demo.0.7401".to_owned(), 77)])
        );
    }

    #[test]
    fn own_sockets_are_found() {
        let pid = std::process::id();
        for (bound, asked) in [("127.0.0.1:0", "127.0.0.1"), ("0.0.0.0:0", "127.0.0.1")] {
            let listener = TcpListener::bind(bound).unwrap();
            let address = SocketAddr::new(
                asked.parse().unwrap(),
                listener.local_addr().unwrap().port(),
            );
            assert_eq!(
                holder_of_tcp(address).map(|holder| holder.pid),
                Some(pid),
                "{bound}"
            );
            assert!(
                addresses_of(pid).contains(&listener.local_addr().unwrap()),
                "{bound}"
            );
        }
        let name = format!("mcomp-doctor-test-{pid}");
        let _listener =
            UnixListener::bind_addr(&UnixAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert_eq!(
            holder_of(abstract_names()[&name]).map(|holder| holder.pid),
            Some(pid)
        );
    }
}
