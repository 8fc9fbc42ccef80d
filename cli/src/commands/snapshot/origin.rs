//! Checks where snapshot files came from. Each file is signed with a MAC derived from the cluster's
//! secret. This module decides which files a command accepts, and which warnings it prints.

use mcomp_config::{Config, ConfigError};
use mcomp_snapshot::file::{Chain, FileKeys, Mac, SnapshotFile, Unsigned};
use mcomp_snapshot::{check_origin, file_keys, keys_for_file};

use crate::flags::UnsignedFlag;
use crate::globals::Globals;

/// Loads mcomp.cfg, if there is one. An invalid file is an error, because it might name a secret.
fn config_if_any(globals: &Globals) -> Result<Option<Config>, ConfigError> {
    match globals.config() {
        Err(ConfigError::NotFound { .. }) => Ok(None),
        loaded => loaded.map(Some),
    }
}

/// Loads the keys for commands that only describe snapshots, and just prints a note if the secret
/// or the key file is unreadable. Without a `file`, this returns only the cluster's own keys.
pub(super) fn keys_if_any(globals: &Globals, file: Option<&SnapshotFile>) -> Option<FileKeys> {
    let config = config_if_any(globals).ok()?;
    let keys = match file {
        Some(file) => keys_for_file(config.as_ref(), file),
        None => file_keys(&config?),
    };
    match keys {
        Ok(keys) => keys,
        Err(error) => {
            globals.note(format_args!("signatures are not checked: {error}"));
            None
        }
    }
}

/// Converts the `--unsigned` flag into the policy for files that aren't signed with a known key.
pub(crate) fn accepted(flag: UnsignedFlag) -> Unsigned {
    if flag.unsigned {
        Unsigned::Accept
    } else {
        Unsigned::Reject
    }
}

/// Checks the signatures of a snapshot and the earlier snapshots that it builds on, and returns the
/// result for each file. Fails if a file is rejected, and prints a warning if one is accepted
/// without a valid signature.
pub(crate) fn authenticate(
    globals: &Globals,
    chain: &Chain,
    flag: UnsignedFlag,
) -> anyhow::Result<Vec<Mac>> {
    let config = config_if_any(globals)?;
    let keys = keys_for_file(config.as_ref(), chain.newest())?;
    let macs = check_origin(config.as_ref(), chain, keys.as_ref(), accepted(flag))?;
    warn(globals, &macs, keys.is_some());
    Ok(macs)
}

/// Prints a warning about snapshot files that were accepted without a valid signature.
pub(crate) fn warn(globals: &Globals, macs: &[Mac], has_secret: bool) {
    let count = |wanted: Mac| macs.iter().filter(|mac| **mac == wanted).count();
    for mac in [Mac::None, Mac::UnknownKey]
        .into_iter()
        .filter(|mac| has_secret && count(*mac) > 0)
    {
        let unproved = count(mac);
        let all = macs.len();
        globals.note(format_args!(
            "WARNING: {unproved} of {all} files: {mac}; accepted because of --unsigned, although \
             their origin is unknown"
        ));
    }
    if count(Mac::NotChecked) > 0 {
        globals.note(format_args!(
            "{} of {} files: {}",
            count(Mac::NotChecked),
            macs.len(),
            Mac::NotChecked
        ));
    }
}

/// Summarizes the signature checks of several files by returning the least trustworthy result.
pub(crate) fn weakest(macs: &[Mac]) -> Mac {
    let order = [Mac::Wrong, Mac::None, Mac::UnknownKey, Mac::NotChecked];
    order
        .into_iter()
        .find(|mac| macs.contains(mac))
        .unwrap_or(Mac::Valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_is_as_good_as_its_weakest_file() {
        assert_eq!(weakest(&[Mac::Valid, Mac::Valid]), Mac::Valid);
        assert_eq!(
            weakest(&[Mac::Valid, Mac::NotChecked, Mac::None]),
            Mac::None
        );
        assert_eq!(weakest(&[Mac::UnknownKey, Mac::Wrong]), Mac::Wrong);
    }
}
