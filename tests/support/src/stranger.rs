//! Sockets of another user of the machine, the stranger. Only root can act as that user.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;

/// User id of the stranger.
pub const STRANGER: u32 = 65532;

/// Way in which the stranger holds a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grip {
    /// The socket does not listen.
    Bound,
    /// Connections succeed, and get no reply.
    Silent,
    /// The queue is full, so a connect blocks.
    Full,
}

impl Grip {
    /// All ways.
    pub const ALL: [Grip; 3] = [Grip::Bound, Grip::Silent, Grip::Full];
}

/// Runs `work` on a thread of the stranger.
pub fn as_stranger<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let run = || {
        let user = Uid::from_raw(STRANGER);
        set_thread_res_uid(user, user, user).expect("the test runs as root");
        work()
    };
    std::thread::scope(|scope| scope.spawn(run).join().expect("the stranger's work"))
}

/// Takes a free name in the abstract namespace, until the sockets are dropped.
pub fn hold_name(name: &str, grip: Grip) -> Vec<OwnedFd> {
    as_stranger(|| try_hold_name(name, grip)).expect("the name is free")
}

/// Takes a name for the user of this thread. `None` if it is in use.
pub fn try_hold_name(name: &str, grip: Grip) -> Option<Vec<OwnedFd>> {
    let socket = open();
    match bind(&socket, &address(name)) {
        Err(Errno::ADDRINUSE) => return None,
        bound => bound.expect("a name"),
    }
    if grip != Grip::Bound {
        listen(&socket, if grip == Grip::Full { 0 } else { 1024 }).expect("a listener");
    }
    let filler = (grip == Grip::Full).then(|| try_connect(name)).flatten();
    Some([socket].into_iter().chain(filler).collect())
}

/// Connects to a name without a wait.
pub fn try_connect(name: &str) -> Option<OwnedFd> {
    let socket = open();
    connect(&socket, &address(name)).ok().map(|()| socket)
}

fn open() -> OwnedFd {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).expect("a socket")
}

fn address(name: &str) -> SocketAddrUnix {
    SocketAddrUnix::new_abstract_name(name.as_bytes()).expect("a short name")
}
