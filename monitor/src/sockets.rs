//! Finds out which process owns a TCP port or Unix socket, by reading /proc like `ss -lp` does.
//!
//! We only see sockets in our own network namespace, and can only identify an owner if we have
//! permission to inspect its file descriptors.

use std::collections::HashMap;
use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use mcomp_net::{SocketEntry, tcp_sockets};

/// A process that has a socket open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The process ID.
    pub pid: u32,
    name: String,
}

impl Holder {
    /// Returns whether the process is named mcomp.
    pub fn is_mcomp(&self) -> bool {
        self.name == "mcomp"
    }

    /// Returns the user ID of the process, or `None` if it has exited.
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

/// Finds the process that has bound the TCP address `address`, either directly or through a
/// wildcard address with the same port. Listening sockets take precedence.
pub fn holder_of_tcp(address: SocketAddr) -> Option<Holder> {
    let mut matching: Vec<SocketEntry> = open_tcp_sockets()
        .filter(|socket| socket.is_bound_to(address))
        .collect();
    matching.sort_by_key(|socket| !socket.is_listening);
    matching
        .into_iter()
        .find_map(|socket| holder_of(socket.inode))
}

/// Returns the TCP addresses that a process listens on. The result is empty if we lack permission
/// to inspect the process.
pub fn addresses_of(pid: u32) -> Vec<SocketAddr> {
    let files: Vec<PathBuf> = open_files(pid).collect();
    let is_open =
        |socket: &SocketEntry| socket.is_listening && files.contains(&link_to(socket.inode));
    open_tcp_sockets()
        .filter(is_open)
        .map(|socket| socket.local)
        .collect()
}

/// Returns the listening Unix sockets in Linux's abstract namespace, as a map from name to inode.
pub fn abstract_names() -> HashMap<String, u64> {
    // Socket names can contain arbitrary bytes, so the file might not be valid UTF-8.
    parse_unix(&String::from_utf8_lossy(
        &fs::read("/proc/net/unix").unwrap_or_default(),
    ))
}

/// Finds the process that has the socket with this inode open. If there are several, we pick the
/// oldest, since that is usually the parent from which the others inherited the socket. The lowest
/// PID wouldn't do, because PIDs wrap around.
pub fn holder_of(inode: u64) -> Option<Holder> {
    let link = link_to(inode);
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let (_, pid) = processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| open_files(*pid).any(|file| file == link))
        .filter_map(|pid| Some((start_time(pid)?, pid)))
        .min()?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(Holder {
        pid,
        name: name.trim_end().to_owned(),
    })
}

/// Returns when a process started, in clock ticks since boot, or `None` if it has exited.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // This is field 22 in proc_pid_stat(5). We count from the end of field 2, the command name,
    // which can contain any bytes.
    let stat = String::from_utf8_lossy(&stat);
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19)?.parse().ok()
}

/// Returns whether all threads of a process are stopped, by a signal or a debugger.
pub fn is_frozen(pid: u32) -> bool {
    let Ok(mut threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.all(|thread| {
        let stat = thread
            .and_then(|thread| fs::read_to_string(thread.path().join("stat")))
            .unwrap_or_default();
        // The state follows the command name, which is in parentheses. The name can itself contain
        // spaces and parentheses, so we search for the last `)`.
        let state = stat
            .rsplit(')')
            .next()
            .and_then(|rest| rest.trim_start().chars().next());
        matches!(state, Some('T' | 't'))
    })
}

/// Returns the targets of the symlinks in `/proc/PID/fd`, one for each file that the process has
/// open.
fn open_files(pid: u32) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    files.filter_map(|file| fs::read_link(file.path()).ok())
}

/// Returns the target that a symlink in `/proc/PID/fd` has for the socket with this inode.
fn link_to(inode: u64) -> PathBuf {
    format!("socket:[{inode}]").into()
}

/// Returns the TCP sockets that some process has open, which excludes those in TIME_WAIT, for
/// example. The result is empty if the kernel's socket table can't be read.
fn open_tcp_sockets() -> impl Iterator<Item = SocketEntry> {
    tcp_sockets()
        .into_iter()
        .flatten()
        .filter(|socket| socket.inode != 0)
}

/// Extracts the listening abstract sockets from the contents of `/proc/net/unix`. Its columns are
/// `Num: RefCount Protocol Flags Type St Inode Path`, and an abstract name starts with `@`.
fn parse_unix(text: &str) -> HashMap<String, u64> {
    const STREAM: &str = "0001";
    const UNCONNECTED: &str = "01";
    let named = text.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        // Keep only unconnected stream sockets. Accepted connections appear under their listener's
        // name, and a socket of another type can use the same name independently.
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
