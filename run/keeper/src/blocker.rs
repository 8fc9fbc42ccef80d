//! Programs that the preloaded library cannot reach. The format is that of elf(5).
//!
//! The child of vfork(2) runs this code, so it does not allocate.

use std::ffi::CStr;
use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Mode, OFlags, getxattr, open, stat};
use rustix::io::pread;

const PT_INTERP: u64 = 3;
/// Bytes that are searched in the path of the dynamic linker, and in the names of the sections.
const TEXT_BYTES: usize = 1024;

/// A reason why the library does not see the calls of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// Continues the words "the program is".
    pub kind: &'static str,
    /// Advice for the user.
    pub remedy: &'static str,
}

/// A file in the format of this machine, or of another one.
struct Elf(OwnedFd);

impl Blocker {
    /// Examines a program. `None` also for a script, and for a file that cannot be read.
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
            // The dynamic linker of glibc defines versions of symbols, and ldd(1) runs it as a
            // program.
            None if has_section(b".gnu.version_d") => None,
            None => found("a static program", "use a dynamic build of it"),
            Some(loader) if elf.contains(loader, b"ld-musl") => {
                found("linked to musl", "use a build for glibc")
            }
            Some(_) => None,
        }
    }
}

/// Whether a file is a readable program or library for the processor of this process.
pub fn is_native(path: &CStr) -> bool {
    Elf::open(path).is_some_and(|elf| elf.is_native())
}

/// `None` for anything but a regular file, because the opening of a device has effects.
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

    /// Compares the class, the byte order and the machine with those of this process.
    fn is_native(&self) -> bool {
        let kind = |elf: &Elf| (elf.number(4, 2), elf.number(18, 2));
        Elf::open(c"/proc/self/exe").is_none_or(|own| kind(&own) == kind(self))
    }

    /// Offset and length of the path of the dynamic linker.
    fn loader(&self) -> Option<(u64, u64)> {
        let mut segments = (0..self.number(56, 2)?).map_while(|index| self.entry(32, 54, index));
        let segment = segments.find(|segment| self.number(*segment, 4) == Some(PT_INTERP))?;
        self.number(segment + 8, 8)
            .zip(self.number(segment + 32, 8))
    }

    /// Offset and length of the names of the sections.
    fn section_names(&self) -> Option<(u64, u64)> {
        let section = self.entry(40, 58, self.number(62, 2)?)?;
        self.number(section + 24, 8)
            .zip(self.number(section + 32, 8))
    }

    /// Offset of an entry. The header has the offset of its table at `table_at`, and its size at
    /// `size_at`.
    fn entry(&self, table_at: u64, size_at: u64, index: u64) -> Option<u64> {
        let table = self
            .number(table_at, 8)
            .filter(|table| i64::try_from(*table).is_ok())?;
        Some(table + index * self.number(size_at, 2)?)
    }

    /// A little-endian number of `len` bytes.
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
