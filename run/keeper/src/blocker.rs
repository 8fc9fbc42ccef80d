//! Detects executables in which the preloaded library can't intercept calls, such as static, setuid
//! and Go programs. We inspect the file's mode and its ELF headers; see elf(5) for the offsets.
//!
//! This code runs in the child of vfork(2), so it must not allocate.

use std::ffi::CStr;
use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Mode, OFlags, getxattr, open, stat};
use rustix::io::pread;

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
        let elf = Elf(open(
            path,
            OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK,
            Mode::empty(),
        )
        .ok()?);
        elf.number(0, 4)?
            .to_le_bytes()
            .starts_with(b"\x7fELF")
            .then_some(elf)
    }

    /// Whether the file's word size, byte order and architecture match our own executable's.
    fn is_native(&self) -> bool {
        let kind = |elf: &Elf| (elf.number(4, 2), elf.number(18, 2));
        Elf::open(c"/proc/self/exe").is_none_or(|own| kind(&own) == kind(self))
    }

    /// Returns the file offset and length of the dynamic linker's path, if the file names one.
    fn loader(&self) -> Option<(u64, u64)> {
        let mut segments = (0..self.number(56, 2)?).map_while(|index| self.entry(32, 54, index));
        let segment = segments.find(|segment| self.number(*segment, 4) == Some(PT_INTERP))?;
        self.number(segment + 8, 8)
            .zip(self.number(segment + 32, 8))
    }

    /// Returns the file offset and length of the string table that holds the section names.
    fn section_names(&self) -> Option<(u64, u64)> {
        let section = self.entry(40, 58, self.number(62, 2)?)?;
        self.number(section + 24, 8)
            .zip(self.number(section + 32, 8))
    }

    /// Returns the file offset of entry `index` in the program header or section header table.
    /// `table_at` and `size_at` are the positions of the two ELF header fields that hold the
    /// table's offset and its entry size.
    fn entry(&self, table_at: u64, size_at: u64, index: u64) -> Option<u64> {
        let table = self
            .number(table_at, 8)
            .filter(|table| i64::try_from(*table).is_ok())?;
        Some(table + index * self.number(size_at, 2)?)
    }

    /// Reads a little-endian integer of `len` bytes at `offset`.
    fn number(&self, offset: u64, len: usize) -> Option<u64> {
        let mut bytes = [0; 8];
        (pread(&self.0, &mut bytes[..len], offset) == Ok(len)).then(|| u64::from_le_bytes(bytes))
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
