//! Messages between a program and its pager, over a Unix socket. Each has a length of two bytes and a postcard body.
//!
//! The program asks for the file, maps it, and registers the mapping with its userfault descriptor, if it has one. The pager
//! accepts or rejects it. Later it may revoke the mapping: the program then makes the memory inaccessible. The socket closes
//! when the mapping has ended. After a restart of its server, the program only registers.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::Duration;

use mcomp_net::receive_error;
use mcomp_wire::mapping::{Grade, MappingInfo};
use mcomp_wire::{BLOCK_SIZE, control};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::userfault::Userfault;

/// Version of the messages. It is a part of each socket's name.
const VERSION: u32 = 4;
/// Maximum number of descriptors in a message.
const FILES_MAX: usize = 2;
/// Time for each message of a program until its mapping is registered.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The memory that a pager caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CacheId {
    /// Id of the home server.
    pub server: u32,
    /// Id of its segment.
    pub segment_id: [u8; 16],
}

/// A mapping as its program registers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    /// Number of a mapping of the segment itself, see [`mcomp_shm::DataFile`].
    pub(crate) number: u32,
    /// Address of the first block in the program.
    pub(crate) base: u64,
    pub(crate) info: MappingInfo,
}

/// A message of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Demand {
    /// Asks a server for its segment, to map these blocks in this grade.
    Segment(Range<u64>, Grade),
    /// Asks `mcomp pager` for a cache.
    Cache(CacheId),
    /// Carries the userfault descriptor, except in the plain grade.
    Register(Registration),
    /// Asks to give all earlier stores to the server.
    Sync,
    /// Asks to leave these blocks writable, under a number of the program's choice.
    Pin(u64, Range<u64>),
    /// Ends the pin with this number.
    Unpin(u64),
    /// Answers [`Notice::Ping`].
    Pong,
}

/// A message of the pager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// Carries the file. That of a cache comes with a timer, which expires when programs must stop using it.
    File {
        /// Position of the first block in the file.
        offset: u64,
        /// Number for the registration.
        number: u32,
    },
    /// The pager serves the faults of the mapping.
    Registered,
    /// The oldest sync is complete.
    Synced,
    /// Answers the pin with this number.
    Pinned(u64, PinReply),
    /// The memory must not be used, for this reason.
    Revoked(String),
    /// Asks whether the program runs.
    Ping,
}

/// Reply to [`Demand::Pin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PinReply {
    /// The pin lasts this long.
    Granted(Duration),
    /// A block is not writable any more, or others need it.
    Rejected,
    /// The server takes no pins until the cut of a snapshot has ended.
    AfterCut,
}

/// Address of a server's socket. The id of a segment is random, so no other segment has the same.
pub(crate) fn server_address(segment_id: [u8; 16]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("mcomp.map{VERSION}.{:032x}", u128::from_be_bytes(segment_id)))
}

/// Address of the socket of this user's pager with this name.
pub(crate) fn pager_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("mcomp.pager{VERSION}.{}.{name}", mcomp_net::own_user()))
}

/// User of the process at the other end. Any process can bind an abstract address, or connect to it.
pub(crate) fn peer_user(stream: &UnixStream) -> Option<u32> {
    getsockopt(stream, PeerCredentials).ok().map(|peer| peer.uid())
}

/// Sends a message with descriptors. It never waits for the receiver.
pub(crate) fn send(stream: &UnixStream, message: &impl Serialize, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    send_with(stream, message, files, SendFlags::DONTWAIT)
}

fn send_with(
    stream: &UnixStream,
    message: &impl Serialize,
    files: &[BorrowedFd<'_>],
    flags: SendFlags,
) -> io::Result<()> {
    let body = control::encode(message);
    let len = u16::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut with = SendAncillaryBuffer::new(&mut space);
    assert!(with.push(SendAncillaryMessage::ScmRights(files)), "at most {FILES_MAX} descriptors");
    let parts = [IoSlice::new(&len), IoSlice::new(&body)];
    let sent = retry_on_intr(|| sendmsg(stream, &parts, &mut with, SendFlags::NOSIGNAL | flags))?;
    if sent == len.len() + body.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Waits for the next message, and returns it with its descriptors.
pub(crate) fn receive<T: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut len = [0; 2];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut with = RecvAncillaryBuffer::new(&mut space);
    let first = loop {
        let received = recvmsg(stream, &mut [IoSliceMut::new(&mut len)], &mut with, RecvFlags::CMSG_CLOEXEC);
        match received.map_err(|errno| receive_error(stream, errno)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            received => break received?,
        }
    };
    let files = with.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let files = files.flatten().collect();
    stream.read_exact(&mut len[first.bytes..])?;
    let mut body = vec![0; u16::from_le_bytes(len).into()];
    stream.read_exact(&mut body)?;
    Ok((control::decode(&body).map_err(io::Error::other)?, files))
}

impl Registration {
    /// Checks that a message is the registration of a mapping of a memory with `k_bytes`.
    pub(crate) fn of(
        (demand, mut files): (Demand, Vec<OwnedFd>),
        k_bytes: u64,
    ) -> io::Result<(Registration, Option<Userfault>)> {
        let Demand::Register(registration) = demand else { return Err(demand.out_of_order()) };
        let (Range { start, end }, base) = (registration.info.claim.bytes.clone(), registration.base);
        let fits = start < end && end <= k_bytes && base.checked_add(k_bytes).is_some();
        let userfault = files.pop().map(Userfault::of_program);
        if fits && base.is_multiple_of(BLOCK_SIZE) && userfault.is_none() == (registration.info.grade == Grade::Plain) {
            return Ok((registration, userfault));
        }
        Err(io::Error::other(format!("bytes {start} to {end} cannot be mapped at {base:#x}")))
    }
}

impl Demand {
    /// The error for a message that is not possible now.
    pub(crate) fn out_of_order(&self) -> io::Error {
        io::Error::other(format!("a program has sent {self:?} at the wrong time"))
    }

    /// Sends the message, and waits for room. It is short, so the kernel does not split it.
    pub(crate) fn send(&self, stream: &UnixStream) -> io::Result<()> {
        send_with(stream, self, &[], SendFlags::empty())
    }
}

impl Notice {
    pub(crate) fn send(&self, stream: &UnixStream) -> io::Result<()> {
        send(stream, self, &[])
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use mcomp_wire::mapping::Claim;

    use super::*;

    #[test]
    fn a_registration_has_a_descriptor_and_fits_the_memory() {
        let (near, far) = UnixStream::pair().unwrap();
        assert_eq!(peer_user(&near), Some(mcomp_net::own_user()));
        let claim = Claim { bytes: 5..9, fence: None, is_allocation: true };
        let sent = Registration { number: 3, base: 1 << 40, info: MappingInfo { pid: 1, grade: Grade::Full, claim } };
        let register = |files: &[BorrowedFd<'_>], k_bytes| {
            send(&near, &Demand::Register(sent.clone()), files).unwrap();
            Registration::of(receive(&far).unwrap(), k_bytes).ok().map(|(registration, _)| registration)
        };
        assert_eq!(register(&[near.as_fd()], 9).as_ref(), Some(&sent));
        assert_eq!(register(&[near.as_fd()], 8), None);
        assert_eq!(register(&[], 9), None);
    }
}
