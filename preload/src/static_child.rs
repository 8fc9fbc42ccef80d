//! The sentence for a child that cannot load this library. Such a child still starts, because most of them use no shared memory.
//!
//! The child of vfork(2) runs this code, so it does not allocate. The format is that of elf(5).

use std::ffi::CStr;

use libc::{Elf64_Ehdr, Elf64_Phdr};
use rustix::fs::{Access, Mode, OFlags, access, open};
use rustix::io::pread;

use crate::refusal::say_line;
use crate::settings;

/// Longest path that is checked.
const PATH_BYTES: usize = 512;

/// Like [`note`], for the file that execvp(3) finds.
pub(crate) fn search_and_note(file: &CStr) {
    // SAFETY: the name is a C string, and the contract of setenv(3) forbids a change meanwhile.
    let folders =
        unsafe { libc::getenv(c"PATH".as_ptr()).as_ref().map_or(c"/bin:/usr/bin", |text| CStr::from_ptr(text)) };
    if file.to_bytes().contains(&b'/') || !shares() {
        return note(file);
    }
    for folder in folders.to_bytes().split(|byte| *byte == b':') {
        let mut bytes = [0; PATH_BYTES];
        bytes.iter_mut().zip(folder.iter().chain(b"/").chain(file.to_bytes())).for_each(|(place, byte)| *place = *byte);
        if let Some(path) =
            CStr::from_bytes_until_nul(&bytes).ok().filter(|path| access(*path, Access::EXEC_OK).is_ok())
        {
            return note(path);
        }
    }
}

/// Prints a sentence if the run shares objects, and this program is static.
pub(crate) fn note(path: &CStr) {
    if shares() && is_static(path) == Some(true) {
        [
            "mcomp run: ",
            path.to_str().unwrap_or("a child"),
            " is a static program, so its shared memory stays on this machine\n",
        ]
        .into_iter()
        .for_each(say_line);
    }
}

fn shares() -> bool {
    settings::get().is_some_and(|settings| !settings.patterns.is_empty())
}

fn is_static(path: &CStr) -> Option<bool> {
    let file = open(path, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::empty()).ok()?;
    let number = |at: u64, len: usize| {
        let mut bytes = [0; 8];
        (pread(&file, &mut bytes[..len], at) == Ok(len)).then(|| u64::from_le_bytes(bytes))
    };
    (number(0, 5)?.to_le_bytes().starts_with(b"\x7fELF\x02")).then_some(())?;
    let table = number(std::mem::offset_of!(Elf64_Ehdr, e_phoff) as u64, 8)?;
    let count = number(std::mem::offset_of!(Elf64_Ehdr, e_phnum) as u64, 2)?;
    let kind = |index: u64| number(table.checked_add(index * size_of::<Elf64_Phdr>() as u64)?, 4);
    Some((0..count).all(|index| kind(index) != Some(libc::PT_INTERP.into())))
}
