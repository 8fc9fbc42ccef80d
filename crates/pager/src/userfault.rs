//! System calls of userfaultfd(2), by which a process decides about the page tables of another one.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use mcomp_process::Descriptor;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Mode, UserfaultLevel};

use crate::error::MapError;
use crate::event;

/// Requests of ioctl(2), from linux/userfaultfd.h.
const IOC_NEW: u64 = 0xaa00;
const API: u64 = 0xc018_aa3f;
const REGISTER: u64 = 0xc020_aa00;
const WAKE: u64 = 0x8010_aa02;
const WRITEPROTECT: u64 = 0xc018_aa06;
const CONTINUE: u64 = 0xc020_aa07;
const POISON: u64 = 0xc020_aa08;

/// Version of the interface.
const UFFD_API: u64 = 0xaa;
/// Faults of pages that are in shared memory and not in the page table; exact addresses; write
/// protection of shared memory.
const FEATURES: u64 = (1 << 10) | (1 << 11) | (1 << 12);
/// Modes of a registration: missing pages, protected pages, and pages that are only missing in the
/// page table.
const MODES: u64 = 1 | 2 | 4;
/// Only faults of user code are reported.
const USER_MODE_ONLY: i32 = 1;
/// Flags of a fault.
const FAULT_WRITE: u64 = 1;
const FAULT_PROTECTED: u64 = 2;
/// Kind of a message about a fault.
const EVENT_FAULT: u8 = 0x12;
/// Bytes of a message.
const MESSAGE_BYTES: usize = 32;

/// Userfault level that a mapping of this process would have.
///
/// # Errors
/// The reason why this process has no userfaultfd(2).
pub fn available_userfault() -> Result<UserfaultLevel, MapError> {
    Userfault::create().map(|(_, userfault_level)| userfault_level)
}

/// Descriptor that reports the faults of registered memory.
#[derive(Debug)]
pub(crate) struct Userfault(Descriptor<OwnedFd>);

/// A thread that waits for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) address: u64,
    /// The thread stores to the page.
    pub(crate) stores: bool,
    /// The page is in the page table, and protected.
    pub(crate) is_protected: bool,
}

impl Fault {
    fn parse(message: &[u8]) -> io::Result<Fault> {
        if message.len() != MESSAGE_BYTES || message[0] != EVENT_FAULT {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "an unknown message of userfaultfd",
            ));
        }
        let word =
            |at: usize| u64::from_le_bytes(message[at..at + 8].try_into().expect("eight bytes"));
        let stores = word(8) & (FAULT_WRITE | FAULT_PROTECTED) != 0;
        let is_protected = word(8) & FAULT_PROTECTED != 0;
        Ok(Fault {
            address: word(16),
            stores,
            is_protected,
        })
    }

    /// Right that the thread needs.
    pub(crate) fn mode(self) -> Mode {
        if self.stores { Mode::Write } else { Mode::Read }
    }

    pub(crate) fn with_mode(self, mode: Mode) -> Fault {
        Fault {
            stores: mode == Mode::Write,
            ..self
        }
    }

    /// Accessed byte of the page.
    pub(crate) fn offset(self) -> u16 {
        (self.address % BLOCK_SIZE) as u16
    }
}

impl Userfault {
    /// Creates a descriptor for the memory of this process, with the best userfault level that the
    /// system allows.
    pub(crate) fn create() -> Result<(Userfault, UserfaultLevel), MapError> {
        let flags = libc::O_CLOEXEC | libc::O_NONBLOCK;
        let created = from_device(flags)
            .or_else(|_| from_system_call(flags))
            .map(|file| (file, UserfaultLevel::Full));
        let created = created.or_else(|_| {
            from_system_call(flags | USER_MODE_ONLY).map(|file| (file, UserfaultLevel::UserCode))
        });
        let (file, userfault_level) = created.map_err(|error| match error.raw_os_error() {
            Some(libc::ENOSYS) => MapError::Kernel(error),
            // Linux before 5.11 does not know the flag.
            Some(libc::EPERM | libc::EACCES | libc::EINVAL) => MapError::NotPermitted(error),
            _ => MapError::io("create a userfaultfd")(error),
        })?;
        let userfault = Userfault(file.into());
        userfault
            .call(API, &mut [UFFD_API, FEATURES, 0])
            .map_err(MapError::Kernel)?;
        Ok((userfault, userfault_level))
    }

    /// Descriptor of another process.
    pub(crate) fn of_program(file: OwnedFd) -> Userfault {
        Userfault(file.into())
    }

    /// Whether the program has closed the descriptor.
    pub(crate) fn is_closed(&self) -> bool {
        !self.0.is_own()
    }

    /// Whether a thread waits for a page. Without /proc, only faults count that the pager has not
    /// read.
    pub(crate) fn has_waiting_threads(&self) -> bool {
        let info =
            std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", self.0.as_raw_fd()))
                .unwrap_or_default();
        let total = info.lines().find_map(|line| line.strip_prefix("total:"));
        match total {
            Some(total) => total.trim() != "0",
            None => event::is_readable(self),
        }
    }

    /// Whether the memory of the process still exists. The request is for a page that no program
    /// registers.
    pub(crate) fn has_address_space(&self) -> bool {
        match self.protect(1 << 20, BLOCK_SIZE) {
            Ok(()) => true,
            Err(error) => error.raw_os_error() != Some(libc::ESRCH),
        }
    }

    /// Reports faults in this range of this process's memory from now on.
    pub(crate) fn register(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(REGISTER, &mut [start, len, MODES, 0])
    }

    /// Protects pages from stores. When it returns, no store is under way.
    pub(crate) fn protect(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WRITEPROTECT, &mut [start, len, 1])
    }

    /// Ends the protection of pages, and continues the threads that wait for them.
    pub(crate) fn unprotect(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WRITEPROTECT, &mut [start, len, 0])
    }

    /// Puts pages into the page table, and continues the threads that wait for them. Stops at the
    /// first page that is there already: the error is `AlreadyExists` if that is the first one.
    pub(crate) fn show(&self, start: u64, len: u64, is_protected: bool) -> io::Result<()> {
        let mode = if is_protected { 2 } else { 0 };
        loop {
            // The kernel replaces the last word by the number of bytes that it has mapped, or by an
            // error.
            let mut request = [start, len, mode, 0];
            match self.call_once(CONTINUE, &mut request) {
                Err(_) if request[3].cast_signed() > 0 => return Ok(()),
                Err(error) if is_again(&error) => {}
                done => return done,
            }
        }
    }

    /// Makes each access to the page of a fault fail. It needs Linux 6.6, and a page that is not in
    /// the page table.
    pub(crate) fn poison(&self, fault: Fault) -> io::Result<()> {
        let page = fault.address / BLOCK_SIZE * BLOCK_SIZE;
        // A missing page may keep its protection, which is in the way.
        if !fault.is_protected {
            self.unprotect(page, BLOCK_SIZE)?;
        }
        self.call(POISON, &mut [page, BLOCK_SIZE, 0, 0])
    }

    /// Continues the threads that wait for these pages.
    pub(crate) fn wake(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WAKE, &mut [start, len])
    }

    /// Takes some of the faults that have happened. It does not wait.
    pub(crate) fn faults(&self) -> io::Result<Vec<Fault>> {
        let mut messages = [0; 16 * MESSAGE_BYTES];
        match rustix::io::read(&self.0, &mut messages) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => messages[..len]
                .chunks(MESSAGE_BYTES)
                .map(Fault::parse)
                .collect(),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => Ok(Vec::new()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Repeats the request while another thread changes the address space.
    fn call<const WORDS: usize>(&self, request: u64, words: &mut [u64; WORDS]) -> io::Result<()> {
        loop {
            match self.call_once(request, words) {
                Err(error) if is_again(&error) => {}
                done => return done,
            }
        }
    }

    fn call_once<const WORDS: usize>(
        &self,
        request: u64,
        words: &mut [u64; WORDS],
    ) -> io::Result<()> {
        // SAFETY: the kernel reads and writes as many words as the request has, which is the length
        // of the array. The pages of other processes that change are those of shared memory, which
        // no Rust reference covers.
        match unsafe { libc::ioctl(self.0.as_raw_fd(), request as _, words.as_mut_ptr()) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn is_again(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EAGAIN)
}

impl AsFd for Userfault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The device has permissions like any other file, so an administrator can allow it to a user.
fn from_device(flags: i32) -> io::Result<OwnedFd> {
    let device = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_CLOEXEC)
        .open("/dev/userfaultfd")?;
    // SAFETY: the request has a number as its argument, and returns a new descriptor.
    owned(unsafe { libc::ioctl(device.as_raw_fd(), IOC_NEW as _, flags) })
}

fn from_system_call(flags: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call has a number as its argument, and returns a new descriptor.
    owned(unsafe { libc::syscall(libc::SYS_userfaultfd, flags) } as RawFd)
}

fn owned(file: RawFd) -> io::Result<OwnedFd> {
    if file < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the system call has just returned this descriptor, so no other code owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}
