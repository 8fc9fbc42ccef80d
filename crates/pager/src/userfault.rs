//! A wrapper for userfaultfd(2). A program creates the descriptor and passes it to its pager, which
//! then receives the program's page faults and controls its page tables from outside.

use std::fs::OpenOptions;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use mcomp_process::Descriptor;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Mode, UserfaultLevel};

use crate::error::MapError;
use crate::event;

/// The ioctl(2) request codes, from `linux/userfaultfd.h`.
const IOC_NEW: u64 = 0xaa00;
const API: u64 = 0xc018_aa3f;
const REGISTER: u64 = 0xc020_aa00;
const WAKE: u64 = 0x8010_aa02;
const COPY: u64 = 0xc028_aa03;
const WRITEPROTECT: u64 = 0xc018_aa06;
const CONTINUE: u64 = 0xc020_aa07;
const POISON: u64 = 0xc020_aa08;

/// The API version that we request in the `UFFDIO_API` handshake.
const UFFD_API: u64 = 0xaa;
/// The features that we need: `MINOR_SHMEM` (faults on pages that exist in shared memory but aren't
/// in the page table), `EXACT_ADDRESS`, and `WP_HUGETLBFS_SHMEM` (write protection for shared
/// memory).
const FEATURES: u64 = (1 << 10) | (1 << 11) | (1 << 12);
/// The kinds of faults that we register for: `MISSING` (the page doesn't exist in the file), `WP`
/// (it is write-protected), and `MINOR` (it exists but isn't in the page table).
const MODES: u64 = MISSING | 2 | 4;
const MISSING: u64 = 1;
/// The address of a page that is never registered with a userfaultfd. We use it in ioctls that only
/// serve to see which error the kernel returns.
const UNUSED_PAGE: u64 = 1 << 20;
/// `UFFD_USER_MODE_ONLY`: report only faults from user code, and not those inside system calls.
/// This needs no privileges.
const USER_MODE_ONLY: i32 = 1;
/// Flags in a page fault message: the access is a store, and the page is write-protected.
const FAULT_WRITE: u64 = 1;
const FAULT_PROTECTED: u64 = 2;
/// `UFFD_EVENT_PAGEFAULT`: the message type for a page fault.
const EVENT_FAULT: u8 = 0x12;
/// The size of `struct uffd_msg`.
const MESSAGE_BYTES: usize = 32;

/// Probes how much of userfaultfd(2) this process is allowed to use, and thus which level a new
/// mapping would get.
///
/// # Errors
/// Explains why this process can't use userfaultfd at all, or why this machine can't map memory.
pub fn available_userfault() -> Result<UserfaultLevel, MapError> {
    check_page_size()?;
    Userfault::create().map(|(_, userfault_level)| userfault_level)
}

/// Fails unless a page is exactly one block. We grant and revoke access block by block, so with
/// larger pages, a program could store to blocks that it doesn't hold, and those stores would be
/// lost.
pub(crate) fn check_page_size() -> Result<(), MapError> {
    let bytes = mcomp_shm::page_bytes();
    if bytes != BLOCK_SIZE {
        return Err(MapError::PageSize { bytes });
    }
    Ok(())
}

/// A userfaultfd, which reports page faults in registered memory and lets us resolve them.
#[derive(Debug)]
pub(crate) struct Userfault(Descriptor<OwnedFd>);

/// A page fault that the kernel has reported. The faulting thread is blocked until we resolve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) address: u64,
    /// Whether the access is a store rather than a load.
    pub(crate) stores: bool,
    /// Whether the page is already in the page table, and the fault was caused by its write
    /// protection.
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

    /// Returns the access that the faulting thread needs.
    pub(crate) fn mode(self) -> Mode {
        if self.stores { Mode::Write } else { Mode::Read }
    }

    pub(crate) fn with_mode(self, mode: Mode) -> Fault {
        Fault {
            stores: mode == Mode::Write,
            ..self
        }
    }

    /// Returns the offset of the faulting byte within its page.
    pub(crate) fn offset(self) -> u16 {
        (self.address % BLOCK_SIZE) as u16
    }
}

impl Userfault {
    /// Creates a userfaultfd for this process's memory. We prefer one that also reports faults
    /// inside system calls, and fall back to one that reports only faults from user code.
    pub(crate) fn create() -> Result<(Userfault, UserfaultLevel), MapError> {
        let flags = libc::O_CLOEXEC | libc::O_NONBLOCK;
        let created = from_device(flags)
            .or_else(|_| from_system_call(flags))
            .map(|file| (file, UserfaultLevel::Full));
        let created = created.or_else(|_| {
            from_system_call(flags | USER_MODE_ONLY).map(|file| (file, UserfaultLevel::UserCode))
        });
        let (file, userfault_level) = created.map_err(|error| match error.raw_os_error() {
            // `EINVAL` comes from kernels before 5.11, which don't know the `UFFD_USER_MODE_ONLY`
            // flag.
            Some(libc::ENOSYS | libc::EINVAL) => MapError::Kernel(error),
            Some(libc::EPERM | libc::EACCES) => MapError::NotPermitted(error),
            _ => MapError::io("create a userfaultfd")(error),
        })?;
        let userfault = Userfault(file.into());
        userfault
            .call(API, &mut [UFFD_API, FEATURES, 0])
            .map_err(MapError::Kernel)?;
        Ok((userfault, userfault_level))
    }

    /// Wraps a userfaultfd that a program has sent us.
    pub(crate) fn of_program(file: OwnedFd) -> Userfault {
        Userfault(file.into())
    }

    /// Whether the user's program has closed our file descriptor behind our back.
    pub(crate) fn is_closed(&self) -> bool {
        !self.0.is_own()
    }

    /// Whether any thread is blocked in a page fault. If `/proc` isn't available, we can only
    /// detect faults that the pager hasn't read yet.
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

    /// Whether the process's address space still exists. We probe it by write-protecting a page,
    /// which fails with `ESRCH` only if the address space is gone.
    pub(crate) fn has_address_space(&self) -> bool {
        match self.protect(UNUSED_PAGE, BLOCK_SIZE) {
            Ok(()) => true,
            Err(error) => error.raw_os_error() != Some(libc::ESRCH),
        }
    }

    /// Checks that the kernel lets [`Userfault::show`] install pages write-protected, which needs
    /// Linux 6.4 or later.
    pub(crate) fn check_protected_show(&self) -> io::Result<()> {
        match self.show(UNUSED_PAGE, BLOCK_SIZE, true) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(error),
            _ => Ok(()),
        }
    }

    /// Registers an address range of this process, so that its page faults are reported from now
    /// on.
    pub(crate) fn register(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(REGISTER, &mut [start, len, MODES, 0])
    }

    /// Write-protects pages. When this returns, no store to them is in progress.
    pub(crate) fn protect(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WRITEPROTECT, &mut [start, len, 1])
    }

    /// Removes the write protection from pages, and wakes the threads that are blocked on them.
    pub(crate) fn unprotect(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WRITEPROTECT, &mut [start, len, 0])
    }

    /// Installs pages of the backing file in the page table, optionally write-protected, and wakes
    /// the threads that are blocked on them. The kernel stops at the first page that is already
    /// installed. That is an `AlreadyExists` error only if it is the very first page of the range.
    pub(crate) fn show(&self, start: u64, len: u64, is_protected: bool) -> io::Result<()> {
        let mode = if is_protected { 2 } else { 0 };
        loop {
            // The kernel overwrites the last word with the number of bytes that it mapped, or with
            // a negative error code. We count partial progress as success.
            let mut request = [start, len, mode, 0];
            match self.call_once(CONTINUE, &mut request) {
                Err(_) if request[3].cast_signed() > 0 => return Ok(()),
                Err(error) if is_again(&error) => {}
                done => return done,
            }
        }
    }

    /// Makes every access to the faulting page raise SIGBUS. This requires Linux 6.6, and works
    /// only if the page isn't in the page table.
    pub(crate) fn poison(&self, fault: Fault) -> io::Result<()> {
        let page = fault.address / BLOCK_SIZE * BLOCK_SIZE;
        // An absent page can still have a write-protection marker in the page table, which would
        // make the poison request fail.
        if !fault.is_protected {
            self.unprotect(page, BLOCK_SIZE)?;
        }
        self.call(POISON, &mut [page, BLOCK_SIZE, 0, 0])
    }

    /// Wakes the threads that are blocked on these pages, so that they retry their accesses.
    pub(crate) fn wake(&self, start: u64, len: u64) -> io::Result<()> {
        self.call(WAKE, &mut [start, len])
    }

    /// Reads a batch of pending page faults, without blocking. More can remain after the call.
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

    /// Makes an ioctl, retrying on `EAGAIN`, which the kernel returns while another thread is
    /// changing the address space.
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
        // SAFETY: the kernel reads and writes only the request's argument struct, and the array has
        // exactly that size. The only pages that the request changes are shared memory, where the
        // only Rust references are to atomics, and pages that don't exist yet.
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

/// A userfaultfd for a forked child's private memory, whose pages are missing until the parent
/// copies them in. The child creates this value and sends the descriptor to its parent.
///
/// Once no process holds the descriptor open, the pages that are still missing read as zeros.
#[derive(Debug)]
pub struct MissingPages(Userfault);

impl MissingPages {
    /// Makes every access to an untouched page of this anonymous memory block until the page is
    /// filled.
    ///
    /// # Errors
    /// Fails if this process isn't permitted to handle page faults that occur inside system calls.
    pub fn register(pages: &Range<usize>) -> Result<MissingPages, MapError> {
        let (userfault, level) = Userfault::create()?;
        if level != UserfaultLevel::Full {
            return Err(MapError::NotPermitted(rustix::io::Errno::PERM.into()));
        }
        let mut request = [pages.start as u64, pages.len() as u64, MISSING, 0];
        userfault
            .call(REGISTER, &mut request)
            .map_err(MapError::Kernel)?;
        Ok(MissingPages(userfault))
    }

    /// Returns the addresses of the child's pending page faults, without blocking.
    ///
    /// # Errors
    /// Fails if the descriptor is not a userfaultfd.
    pub fn wanted(&self) -> io::Result<Vec<usize>> {
        let faults = self.0.faults()?;
        Ok(faults.iter().map(|fault| fault.address as usize).collect())
    }

    /// Copies these pages from the calling process to the same addresses in the child. Skips pages
    /// that the child already has, or has replaced with another mapping.
    ///
    /// # Errors
    /// Fails if the child is gone or out of memory, or if we can't read a page.
    pub fn fill(&self, pages: &Range<usize>) -> io::Result<()> {
        let mut start = pages.start as u64;
        let end = pages.end as u64;
        let mut len_max = end - start;
        while start < end {
            let len = len_max.min(end - start);
            // The kernel overwrites the last word with the number of bytes that it copied, or with
            // a negative error code.
            let mut request = [start, start, len, 0, 0];
            let Err(error) = self.0.call_once(COPY, &mut request) else {
                start += len;
                continue;
            };
            match error.raw_os_error() {
                _ if request[4].cast_signed() > 0 => start += request[4],
                Some(libc::EAGAIN) => {}
                // The range spans several kernel VMAs, so we continue page by page.
                Some(libc::ENOENT) if len > BLOCK_SIZE => len_max = BLOCK_SIZE,
                Some(libc::ENOENT | libc::EEXIST) => start += BLOCK_SIZE,
                _ => return Err(error),
            }
        }
        Ok(())
    }
}

impl From<OwnedFd> for MissingPages {
    fn from(file: OwnedFd) -> MissingPages {
        MissingPages(Userfault::of_program(file))
    }
}

impl AsFd for MissingPages {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Creates a userfaultfd through `/dev/userfaultfd`. The device has ordinary file permissions, so
/// an administrator can grant access to individual users.
fn from_device(flags: i32) -> io::Result<OwnedFd> {
    let device = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_CLOEXEC)
        .open("/dev/userfaultfd")?;
    // SAFETY: this ioctl takes only an integer argument, and returns a new file descriptor.
    owned(unsafe { libc::ioctl(device.as_raw_fd(), IOC_NEW as _, flags) })
}

fn from_system_call(flags: i32) -> io::Result<OwnedFd> {
    // SAFETY: this system call takes only an integer argument, and returns a new file descriptor.
    owned(unsafe { libc::syscall(libc::SYS_userfaultfd, flags) } as RawFd)
}

fn owned(file: RawFd) -> io::Result<OwnedFd> {
    if file < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the system call has just returned this descriptor, so no other code owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}
