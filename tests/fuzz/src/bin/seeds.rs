//! Writes the seeds of all targets for libFuzzer: `seeds FOLDER` creates the files
//! `FOLDER/TARGET/SEED`.
//!
//! The seeds are made with the encoders of the product, so they always have the present formats.

use std::fs;
use std::io;
use std::path::PathBuf;

fn main() -> io::Result<()> {
    let root: PathBuf = std::env::args_os()
        .nth(1)
        .ok_or_else(|| io::Error::other("usage: seeds FOLDER"))?
        .into();
    for target in mcomp_fuzz::TARGETS {
        let folder = root.join(target.name);
        fs::create_dir_all(&folder)?;
        for (name, bytes) in (target.seeds)() {
            fs::write(folder.join(name), bytes)?;
        }
    }
    Ok(())
}
