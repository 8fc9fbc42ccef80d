//! Detects executables in which the preloaded library can't intercept calls, such as static, setuid
//! and Go programs. We inspect the file's mode and its ELF headers; see elf(5) for the offsets.
//!
//! This code runs in the child of vfork(2), so it must not allocate.

use std::ffi::CStr;
use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Mode, OFlags, getxattr, open, stat};
use rustix::io::pread;

/// The fields that we read from the ELF header. `E_CLASS_AND_DATA` is the word size and byte order.
const E_MAGIC: Field = Field { offset: 0, len: 4 };
const E_CLASS_AND_DATA: Field = Field { offset: 4, len: 2 };
const E_MACHINE: Field = Field { offset: 18, len: 2 };
const E_PHOFF: Field = Field { offset: 32, len: 8 };
const E_SHOFF: Field = Field { offset: 40, len: 8 };
const E_PHENTSIZE: Field = Field { offset: 54, len: 2 };
const E_PHNUM: Field = Field { offset: 56, len: 2 };
const E_SHENTSIZE: Field = Field { offset: 58, len: 2 };
const E_SHSTRNDX: Field = Field { offset: 62, len: 2 };
/// The fields that we read from a program header.
const P_TYPE: Field = Field { offset: 0, len: 4 };
const P_OFFSET: Field = Field { offset: 8, len: 8 };
const P_FILESZ: Field = Field { offset: 32, len: 8 };
/// The fields that we read from a section header.
const SH_OFFSET: Field = Field { offset: 24, len: 8 };
const SH_SIZE: Field = Field { offset: 32, len: 8 };

const PT_INTERP: u64 = 3;
/// How many bytes we search in the dynamic linker's path and in the table of section names.
const TEXT_BYTES: usize = 1024;

/// The reason why the preloaded library can't intercept a program's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// Completes the sentence "the program is ...", for example with "a static program".
    pub kind: &'static str,
    /// What the user can do about it.
    pub remedy: &'static str,
}

/// An open ELF file, not necessarily built for this machine's architecture.
struct Elf(OwnedFd);

/// The position of an integer within a header of a 64-bit ELF file, in bytes.
struct Field {
    offset: u64,
    len: usize,
}

impl Blocker {
    /// Checks whether anything keeps the preloaded library from working in this program, and
    /// returns `None` if nothing does. For a script or an unreadable file, we can check only the
    /// setuid and setgid bits and the file capabilities.
    pub fn of(path: &CStr) -> Option<Blocker> {
        let found = |kind, remedy| Some(Blocker { kind, remedy });
        let mode = Mode::from_raw_mode(mode_of_file(path)?);
        if mode.intersects(Mode::SUID | Mode::SGID)
            || getxattr(path, c"security.capability", &mut [0; 64]).is_ok()
        {
            return found(
                "setuid, setgid or has capabilities",
                "run a plain copy of it",
            );
        }
        let elf = Elf::open(path)?;
        if !elf.is_native() {
            return found(
                "made for another processor than mcomp",
                "use a build for this one",
            );
        }
        let has_section = |name| {
            elf.section_names()
                .is_some_and(|names| elf.contains(names, name))
        };
        if has_section(b".go.buildinfo") {
            return found("a Go program", "use the C interface of mcomp in it");
        }
        match elf.loader() {
            // A file without a dynamic linker is normally static. The exception is glibc's dynamic
            // linker itself, which ldd(1) runs as a program. We recognize it by its section of
            // symbol version definitions.
            None if has_section(b".gnu.version_d") => None,
            None => found("a static program", "use a dynamic build of it"),
            Some(loader) if elf.contains(loader, b"ld-musl") => {
                found("linked to musl", "use a build for glibc")
            }
            Some(_) => None,
        }
    }
}

/// Whether the file is a readable ELF executable or library for this process's architecture.
pub fn is_native(path: &CStr) -> bool {
    Elf::open(path).is_some_and(|elf| elf.is_native())
}

/// Returns the mode of a regular file, and `None` for anything else. We must not open devices,
/// because that can have side effects.
fn mode_of_file(path: &CStr) -> Option<u32> {
    stat(path)
        .ok()
        .map(|status| status.st_mode)
        .filter(|mode| FileType::from_raw_mode(*mode).is_file())
}

impl Elf {
    fn open(path: &CStr) -> Option<Elf> {
        mode_of_file(path)?;
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let elf = Elf(open(path, flags, Mode::empty()).ok()?);
        let magic = elf.read(E_MAGIC)?.to_le_bytes();
        magic.starts_with(b"\x7fELF").then_some(elf)
    }

    /// Whether the file's word size, byte order and architecture match our own executable's.
    fn is_native(&self) -> bool {
        let kind = |elf: &Elf| (elf.read(E_CLASS_AND_DATA), elf.read(E_MACHINE));
        Elf::open(c"/proc/self/exe").is_none_or(|own| kind(&own) == kind(self))
    }

    /// Returns the file offset and length of the dynamic linker's path, if the file names one.
    fn loader(&self) -> Option<(u64, u64)> {
        for index in 0..self.read(E_PHNUM)? {
            let header = self.header_offset(E_PHOFF, E_PHENTSIZE, index)?;
            if self.read_at(header, P_TYPE) == Some(PT_INTERP) {
                return self
                    .read_at(header, P_OFFSET)
                    .zip(self.read_at(header, P_FILESZ));
            }
        }
        None
    }

    /// Returns the file offset and length of the string table that holds the section names.
    fn section_names(&self) -> Option<(u64, u64)> {
        let header = self.header_offset(E_SHOFF, E_SHENTSIZE, self.read(E_SHSTRNDX)?)?;
        self.read_at(header, SH_OFFSET)
            .zip(self.read_at(header, SH_SIZE))
    }

    /// Returns the file offset of entry `index` in the program header or section header table.
    /// `table` and `entry_size` are the ELF header fields that describe that table.
    fn header_offset(&self, table: Field, entry_size: Field, index: u64) -> Option<u64> {
        let table = self
            .read(table)
            .filter(|table| i64::try_from(*table).is_ok())?;
        Some(table + index * self.read(entry_size)?)
    }

    /// Reads a field of the ELF header, which is at the start of the file.
    fn read(&self, field: Field) -> Option<u64> {
        self.read_at(0, field)
    }

    /// Reads a little-endian field of the header that starts at the file offset `header`.
    fn read_at(&self, header: u64, Field { offset, len }: Field) -> Option<u64> {
        let mut bytes = [0; 8];
        let read = pread(&self.0, &mut bytes[..len], header + offset).ok()?;
        (read == len).then(|| u64::from_le_bytes(bytes))
    }

    fn contains(&self, (offset, len): (u64, u64), part: &[u8]) -> bool {
        let mut bytes = [0; TEXT_BYTES];
        let len = pread(
            &self.0,
            &mut bytes[..len.min(TEXT_BYTES as u64) as usize],
            offset,
        )
        .unwrap_or(0);
        bytes[..len]
            .windows(part.len())
            .any(|window| window == part)
    }
}
