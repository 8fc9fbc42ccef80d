//! Children of a fork whose own files have taken the numbers of the library's descriptors.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use mcomp_client::Cluster;

use crate::child::Child;
use crate::real::TestCluster;
use crate::{COUNTER, K, add, client};

/// A socket of the program, which has the numbers of all earlier descriptors. Unlike a file, it
/// would accept requests.
struct OwnSocket {
    numbers: Vec<RawFd>,
    near: UnixStream,
    far: UnixStream,
}

impl OwnSocket {
    /// Has the effect of closefrom(3), after which the program opens many sockets.
    fn replace_all() -> OwnSocket {
        let numbers: Vec<RawFd> = open_numbers()
            .into_iter()
            .filter(|number| *number > 2)
            .collect();
        let (near, mut far) = UnixStream::pair().unwrap();
        far.write_all(b"unread").unwrap();
        for &number in &numbers {
            // SAFETY: the owners of these numbers are never dropped in this process, or are the
            // subject of the test.
            assert_eq!(unsafe { libc::dup2(near.as_raw_fd(), number) }, number);
        }
        OwnSocket { numbers, near, far }
    }

    /// Checks that no other code has read, written, shut down, configured or closed the socket.
    fn check(mut self) -> String {
        for &number in &self.numbers {
            assert_eq!(
                file_of(number),
                file_of(self.near.as_raw_fd()),
                "descriptor {number}"
            );
        }
        assert_eq!(self.near.read_timeout().unwrap(), None);
        self.far.set_nonblocking(true).unwrap();
        assert_eq!(
            self.far.read(&mut [0]).map_err(|error| error.kind()),
            Err(ErrorKind::WouldBlock)
        );
        self.near.set_nonblocking(true).unwrap();
        assert_eq!(self.near.read(&mut [0; 16]).unwrap(), b"unread".len());
        "untouched".to_owned()
    }
}

fn open_numbers() -> Vec<RawFd> {
    let names = fs::read_dir("/proc/self/fd")
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let numbers: Vec<RawFd> = names
        .map(|name| name.to_str().unwrap().parse().unwrap())
        .collect();
    // The listing had a descriptor of its own.
    numbers
        .into_iter()
        .filter(|number| file_of(*number).is_some())
        .collect()
}

fn file_of(number: RawFd) -> Option<String> {
    Some(
        fs::read_link(format!("/proc/self/fd/{number}"))
            .ok()?
            .display()
            .to_string(),
    )
}

/// Uses pooled connections, the local segment, and the metadata.
fn work(cluster: &Cluster) {
    assert_eq!(add(cluster, 3), 3);
    cluster.read_vec(0, 2 * K).unwrap();
    cluster.session().unwrap().close().unwrap();
}

#[test]
fn a_daemon_keeps_its_files() {
    let servers = TestCluster::start(K, 2, "");
    for unix in [true, false] {
        for (works_before, works_after) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut cluster = Some(client(&servers, |options| options.unix = unix));
            work(cluster.as_ref().unwrap());
            let child = Child::fork(|| {
                let cluster = cluster.take().unwrap();
                works_before.then(|| work(&cluster));
                let socket = OwnSocket::replace_all();
                works_after.then(|| work(&cluster));
                drop(cluster);
                socket.check()
            });
            assert_eq!(
                child.report(),
                "untouched",
                "unix: {unix}, before: {works_before}, after: {works_after}"
            );
            work(&cluster.unwrap());
        }
    }
}

#[test]
fn a_grandchild_drops_all_that_it_has_inherited() {
    let servers = TestCluster::start(K, 2, "");
    let cluster = servers.client();
    work(&cluster);
    let session = cluster.session().unwrap();
    let lock = session.lock("job", Duration::ZERO).unwrap();
    let mapping = cluster.map_range(0, K).unwrap();
    let mut owned = Some((
        lock,
        session,
        cluster.admin().dedicated(0).unwrap(),
        cluster.map_range(K, K).unwrap(),
    ));
    let child = Child::fork(|| {
        work(&cluster);
        let renewed = mapping.renew_after_fork().unwrap();
        let mut pinned = Some(renewed.pin(0..8).unwrap());
        let grandchild = Child::fork(|| {
            let socket = OwnSocket::replace_all();
            drop((owned.take(), pinned.take()));
            work(&cluster);
            socket.check()
        });
        grandchild.report()
    });
    assert_eq!(child.report(), "untouched");
    owned
        .unwrap()
        .0
        .unlock()
        .expect("the parent still holds its lock");
}

#[test]
fn a_mapping_of_a_daemon_continues() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    let mapping = cluster.map_range(0, K).unwrap();
    let child = Child::fork(|| {
        let renewed = mapping.renew_after_fork().unwrap();
        let socket = OwnSocket::replace_all();
        renewed
            .atomic_u64(COUNTER as usize)
            .unwrap()
            .store(7, SeqCst);
        assert_eq!(cluster.fetch_add(COUNTER, 1).unwrap(), 7);
        // Only a pager that is still connected grants a pin.
        drop(renewed.pin(0..8).unwrap());
        renewed.sync().unwrap();
        drop(renewed);
        socket.check()
    });
    assert_eq!(child.report(), "untouched");
}

/// A server would not notice the end of the parent while a child has its sockets.
#[test]
fn a_child_closes_its_copies_of_idle_connections() {
    let servers = TestCluster::start(K, 2, "");
    let cluster = servers.client();
    work(&cluster);
    let child = Child::fork(|| {
        let before = open_numbers().len();
        cluster.reconnect();
        (open_numbers().len() + 2 <= before).to_string()
    });
    assert_eq!(child.report(), "true");
}

#[test]
fn no_descriptor_takes_the_place_of_stdout_or_survives_an_exec() {
    let servers = TestCluster::start(K, 2, "");
    let child = Child::fork(|| {
        let socket = OwnSocket::replace_all();
        let before = open_numbers();
        // SAFETY: only the message of a panic would use them.
        unsafe { libc::syscall(libc::SYS_close_range, 1, 2, 0) };
        let cluster = servers.client();
        work(&cluster);
        assert_eq!((file_of(1), file_of(2)), (None, None));
        for number in open_numbers()
            .into_iter()
            .filter(|number| !before.contains(number))
        {
            // SAFETY: the call only reads the flags.
            let flags = unsafe { libc::fcntl(number, libc::F_GETFD) };
            assert_eq!(flags, libc::FD_CLOEXEC, "{:?}", file_of(number));
        }
        socket.check()
    });
    assert_eq!(child.report(), "untouched");
}
