//! Loads a [`Config`]: finds the file that a [`Search`] describes, then reads, parses and validates
//! it.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::check::check;
use crate::config::Config;
use crate::error::ConfigError;
use crate::ownership::{SkipReason, SkippedFile, check_file, check_owner};
use crate::raw::{RawConfig, misspelled_variables};
use crate::scratch::{RunningScratch, ScratchPath, is_missing_scratch_file};
use crate::search::{Overrides, SYSTEM_FILE, Search};

/// Maximum size of the file, which is enough for hundreds of servers with plenty of comments.
const FILE_BYTES_MAX: u64 = 1 << 20;

impl Config {
    /// Finds, reads and validates the configuration file.
    pub fn load(search: &Search) -> Result<Self, ConfigError> {
        if let Some(base_dir) = &search.overrides.base_dir {
            check_folder(base_dir)?;
        }
        let named = search.named();
        let looked = match &named {
            Some(path) => vec![path.clone()],
            None => search.places.clone(),
        };
        let mut skipped = Vec::new();
        for path in &looked {
            let opened = if named.is_some() {
                open_named(path)
            } else {
                open_found(path)
            };
            match opened {
                Ok(Ok(file)) => {
                    let config = Self::parse(&read(file, path)?, path, &search.overrides)?;
                    return Ok(Config { skipped, ..config });
                }
                Ok(Err(reason)) => skipped.push(SkippedFile {
                    path: path.clone(),
                    reason,
                }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(path, error)),
            }
        }
        // Maybe we found no file because the user misspelled `MCOMP_CONFIG`. If so, report that
        // instead.
        let problems = misspelled_variables(&search.overrides);
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(problems));
        }
        // A user who has named some other file isn't looking for a scratch cluster.
        let running = match named {
            Some(path) if !is_missing_scratch_file(&path) => Vec::new(),
            _ => RunningScratch::all(),
        };
        Err(ConfigError::NotFound {
            looked,
            skipped,
            running,
        })
    }

    /// Parses and validates `text` with `overrides` applied.
    ///
    /// This doesn't read any file. `path` is where the text came from: it appears in error
    /// messages, and relative paths are resolved against its folder.
    pub fn parse(text: &str, path: &Path, overrides: &Overrides) -> Result<Self, ConfigError> {
        let file_folder = folder(path, None)?;
        let folder = folder(path, overrides.base_dir.as_deref())?;
        let raw = RawConfig::new(text, path, overrides)
            .map_err(|problem| ConfigError::Invalid(vec![problem]))?;
        check(raw, folder, file_folder).map_err(|mut problems| {
            problems.sort_by(|a, b| a.place.cmp(&b.place));
            ConfigError::Invalid(problems)
        })
    }
}

/// Opens a file that the user or root has chosen. We trust it whoever owns it, unless it is in a
/// scratch cluster's folder.
fn open_named(path: &Path) -> io::Result<Result<File, SkipReason>> {
    match ScratchPath::of(path) {
        Some(scratch) => scratch.open(),
        None => File::open(path).map(Ok),
    }
}

/// Opens a file in one of the default search locations. The user didn't name this file, so we first
/// check that no other user controls it. The inner `Err` says why it must be skipped.
fn open_found(path: &Path) -> io::Result<Result<File, SkipReason>> {
    let entry = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Ok(Err(SkipReason::ClosedFolder));
        }
        entry => entry?,
    };
    if std::path::absolute(path)? == Path::new(SYSTEM_FILE) {
        return open_named(path);
    }
    if let Err(reason) = check_owner(&entry) {
        return Ok(Err(reason));
    }
    if let Some(scratch) = ScratchPath::of(path) {
        return scratch.open();
    }
    // Open without blocking, because the path could be a symlink to another user's FIFO.
    let file = File::from(rustix::fs::open(
        path,
        OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    Ok(check_file(&file.metadata()?, path).map(|()| file))
}

fn folder(path: &Path, base_dir: Option<&Path>) -> Result<PathBuf, ConfigError> {
    let unreadable = |source| unreadable(path, source);
    if let Some(base_dir) = base_dir {
        return std::path::absolute(base_dir).map_err(unreadable);
    }
    let file = std::path::absolute(path).map_err(unreadable)?;
    Ok(file.parent().unwrap_or(&file).to_path_buf())
}

/// Checks that the `--base-dir` folder exists. Otherwise, a typo would look like a cluster without
/// any snapshots.
fn check_folder(path: &Path) -> Result<(), ConfigError> {
    let source = match path.metadata() {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => io::ErrorKind::NotADirectory.into(),
        Err(error) => error,
    };
    Err(ConfigError::BaseDir {
        path: path.into(),
        source,
    })
}

fn read(file: File, path: &Path) -> Result<String, ConfigError> {
    let mut text = String::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text);
    match read {
        Err(error) => Err(unreadable(path, error)),
        Ok(_) if text.len() as u64 > FILE_BYTES_MAX => Err(ConfigError::TooLong {
            path: path.into(),
            limit_bytes: FILE_BYTES_MAX,
        }),
        Ok(_) => Ok(text),
    }
}

fn unreadable(path: &Path, source: io::Error) -> ConfigError {
    ConfigError::Unreadable {
        path: path.into(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_SERVER: &str =
        "cluster = { name = 'one', k = '1M', n = 1 }\n[[server]]\naddress = '127.0.0.1:7401'\n";

    fn search(places: &[&Path]) -> Search {
        Search {
            explicit: None,
            places: places.iter().map(PathBuf::from).collect(),
            overrides: Overrides::default(),
        }
    }

    fn folder_with_file() -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mcomp.cfg");
        std::fs::write(&path, ONE_SERVER).unwrap();
        (folder, path)
    }

    #[test]
    fn the_first_place_that_holds_a_file_wins() {
        let (folder, path) = folder_with_file();
        let missing = folder.path().join("missing.cfg");
        let config = Config::load(&search(&[&missing, &path])).unwrap();
        assert_eq!(config.path(), path);
        assert_eq!(config.snapshot().dir, folder.path().join("snapshots"));
    }

    #[test]
    fn a_named_file_that_is_missing_ends_the_search() {
        let (folder, path) = folder_with_file();
        let missing = folder.path().join("missing.cfg");
        let mut by_flag = search(&[&path]);
        by_flag.explicit = Some(missing.clone());
        let mut by_variable = search(&[&path]);
        by_variable.overrides.environment = vec![("MCOMP_CONFIG".into(), missing.clone().into())];
        for search in [by_flag, by_variable] {
            let error = Config::load(&search).unwrap_err();
            assert!(matches!(
                &error,
                ConfigError::NotFound { looked, .. } if *looked == [missing.clone()]
            ));
        }
    }

    #[test]
    fn flags_override_variables_and_empty_variables_are_unset() {
        let (folder, path) = folder_with_file();
        let mut search = search(&[&path]);
        search.overrides.environment = vec![("MCOMP_CONFIG".into(), "".into())];
        assert_eq!(Config::load(&search).unwrap().path(), path);
        search.overrides.environment = vec![("MCOMP_CONFIG".into(), folder.path().into())];
        search.explicit = Some(path.clone());
        assert_eq!(Config::load(&search).unwrap().path(), path);
    }

    #[test]
    fn no_file_at_all_names_every_place() {
        let folder = tempfile::tempdir().unwrap();
        let places = [folder.path().join("a"), folder.path().join("b")];
        let error = Config::load(&search(&[&places[0], &places[1]])).unwrap_err();
        let message = error.to_string();
        for place in &places {
            assert!(message.contains(&place.display().to_string()), "{message}");
        }
    }

    #[test]
    fn the_folder_of_the_data_must_be_there() {
        let (folder, path) = folder_with_file();
        let mut search = search(&[&path]);
        search.overrides.base_dir = Some(folder.path().into());
        assert_eq!(
            Config::load(&search).unwrap().snapshot().dir,
            folder.path().join("snapshots")
        );
        for wrong in [folder.path().join("missing"), path.clone()] {
            search.overrides.base_dir = Some(wrong.clone());
            let message = Config::load(&search).unwrap_err().to_string();
            assert!(
                message.contains("--base-dir") && message.contains(&wrong.display().to_string()),
                "{message}"
            );
        }
    }

    #[test]
    fn a_misspelled_variable_is_told_where_no_file_is_found() {
        let mut search = search(&[Path::new("/no/such/mcomp.cfg")]);
        search.overrides.environment = vec![("MCOMP_CONFG".into(), "mcomp.cfg".into())];
        let message = Config::load(&search).unwrap_err().to_string();
        assert_eq!(
            message,
            "$MCOMP_CONFG: sets nothing; did you mean MCOMP_CONFIG?"
        );
    }

    #[test]
    fn what_is_no_text_file_of_a_sane_length_is_rejected() {
        let (folder, path) = folder_with_file();
        let error = Config::load(&search(&[folder.path()])).unwrap_err();
        assert!(matches!(error, ConfigError::Unreadable { .. }), "{error}");

        std::fs::write(&path, vec![b'#'; FILE_BYTES_MAX as usize + 1]).unwrap();
        let error = Config::load(&search(&[&path])).unwrap_err();
        assert!(matches!(error, ConfigError::TooLong { .. }), "{error}");

        std::fs::write(&path, b"\xff\xfe").unwrap();
        let message = Config::load(&search(&[&path])).unwrap_err().to_string();
        assert!(message.contains("UTF-8"), "{message}");
    }
}
