//! The refusal of programs that the preloaded library cannot reach. The formats are those of elf(5) and execve(2).

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, Mode, access, getxattr};

use super::refused;
use crate::exit::CliError;

/// Most interpreters in a chain of scripts, and the bytes in which a script names its own.
const SCRIPTS_MAX: usize = 5;
const HEAD_BYTES: usize = 256;
/// Limit for a table of a program.
const TABLE_BYTES_MAX: usize = 1 << 20;
const PT_INTERP: u64 = 3;

/// A program in the 64-bit format of this machine.
struct Elf {
    file: File,
    header: Vec<u8>,
}

/// A program that cannot be found or read passes, because its start gives the error.
pub(super) fn check(program: &OsStr) -> Result<(), CliError> {
    let chain = std::iter::successors(search(program), |script| interpreter_of(script));
    let Some(path) = chain.take(SCRIPTS_MAX).last() else { return Ok(()) };
    match obstacle(&path) {
        Some(obstacle) => Err(refused(format!("{} is {obstacle}", path.display()))),
        None => Ok(()),
    }
}

pub(super) fn check_library(path: &Path) -> Result<(), CliError> {
    match Elf::open(path) {
        Some(elf) if elf.is_native() => Ok(()),
        _ => Err(refused(format!("{} is no readable library for this machine: install it again", path.display()))),
    }
}

fn obstacle(path: &Path) -> Option<&'static str> {
    let mode = Mode::from_raw_mode(path.metadata().ok().filter(|found| found.is_file())?.mode());
    if mode.intersects(Mode::SUID | Mode::SGID) || getxattr(path, "security.capability", &mut [0; 64]).is_ok() {
        return Some("setuid, setgid or has capabilities, so no library can be preloaded: run a plain copy of it");
    }
    let elf = Elf::open(path)?;
    if !elf.is_native() {
        return Some("made for another processor than mcomp: use a build for this one");
    }
    if elf.has_section(b".go.buildinfo") {
        return Some("a Go program, whose system calls bypass the C library: use the C interface of mcomp in it");
    }
    match elf.loader() {
        None => Some("a static program, so no library can be preloaded: use a dynamic build of it"),
        Some(loader) => contains(&loader, b"ld-musl").then_some("linked to musl: use a build for glibc"),
    }
}

/// The file that execvp(3) would run.
fn search(program: &OsStr) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into());
    }
    let folders = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    let mut paths = std::env::split_paths(&folders).map(|folder| folder.join(program));
    paths.find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
}

fn interpreter_of(script: &Path) -> Option<PathBuf> {
    let (_, head) = head_of(script)?;
    let line = head.strip_prefix(b"#!")?.trim_ascii_start();
    Some(OsStr::from_bytes(line.split(u8::is_ascii_whitespace).next()?).into())
}

fn head_of(path: &Path) -> Option<(File, Vec<u8>)> {
    let (file, mut head) = (path.is_file().then(|| File::open(path))?.ok()?, vec![0; HEAD_BYTES]);
    let len = file.read_at(&mut head, 0).ok()?;
    head.truncate(len);
    Some((file, head))
}

impl Elf {
    fn open(path: &Path) -> Option<Elf> {
        head_of(path).filter(|(_, head)| head.starts_with(b"\x7fELF")).map(|(file, header)| Elf { file, header })
    }

    /// Compares the class, the byte order and the machine with those of this process.
    fn is_native(&self) -> bool {
        let kind = |elf: &Elf| (number(&elf.header, 4, 2), number(&elf.header, 18, 2));
        Elf::open(Path::new("/proc/self/exe")).is_none_or(|own| kind(&own) == kind(self))
    }

    /// Path of the dynamic linker.
    fn loader(&self) -> Option<Vec<u8>> {
        let segments = self.table(32, 54)?;
        let segment = segments.iter().find(|segment| number(segment, 0, 4) == Some(PT_INTERP))?;
        self.read(number(segment, 8, 8)?, number(segment, 32, 8)?)
    }

    fn has_section(&self, name: &[u8]) -> bool {
        let names = || {
            let section = self.table(40, 58)?.into_iter().nth(number(&self.header, 62, 2)? as usize)?;
            self.read(number(&section, 24, 8)?, number(&section, 32, 8)?)
        };
        names().is_some_and(|names| contains(&names, name))
    }

    /// The entries of a table. The header has its offset at `offset_at`, and the size and count of its entries at `size_at`.
    fn table(&self, offset_at: usize, size_at: usize) -> Option<Vec<Vec<u8>>> {
        let (size, count) = (number(&self.header, size_at, 2)?, number(&self.header, size_at + 2, 2)?);
        let bytes = self.read(number(&self.header, offset_at, 8)?, size * count)?;
        Some(bytes.chunks(size.max(1) as usize).map(<[u8]>::to_vec).collect())
    }

    fn read(&self, offset: u64, len: u64) -> Option<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len).ok().filter(|len| *len <= TABLE_BYTES_MAX)?];
        self.file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    }
}

/// A little-endian number of `len` bytes.
fn number(bytes: &[u8], at: usize, len: usize) -> Option<u64> {
    Some(bytes.get(at..at + len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
