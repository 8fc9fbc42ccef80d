//! Signatures of snapshot files: which files a command accepts, and which warnings it prints.

use mcomp_config::ConfigError;
use mcomp_net::auth::SecretError;
use mcomp_snapshot::file::{Chain, FileKeys, Mac, Unsigned};
use mcomp_snapshot::{SnapshotError, file_keys};

use crate::flags::UnsignedFlag;
use crate::globals::Globals;

/// Keys of the secret of mcomp.cfg, if there is one. Without mcomp.cfg, files are not checked. An
/// invalid mcomp.cfg is an error, because it may name a secret.
pub(super) fn keys(globals: &Globals) -> anyhow::Result<Option<FileKeys>> {
    match globals.config() {
        Ok(config) => Ok(file_keys(&config)?),
        Err(ConfigError::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Like [`keys`], but for commands that only describe files: an unreadable secret is a note, not an
/// error.
pub(super) fn keys_if_any(globals: &Globals) -> Option<FileKeys> {
    match globals.config().map(|config| file_keys(&config)) {
        Ok(Ok(keys)) => keys,
        Ok(Err(SnapshotError::Secret(error))) => {
            note_no_secret(globals, &error);
            None
        }
        _ => None,
    }
}

fn note_no_secret(globals: &Globals, error: &SecretError) {
    globals.note(format_args!("signatures are not checked: {error}"));
}

/// Policy for files without a known signature.
pub(crate) fn accepted(flag: UnsignedFlag) -> Unsigned {
    if flag.unsigned {
        Unsigned::Accept
    } else {
        Unsigned::Reject
    }
}

/// Fails if a file of the chain is not accepted. Prints a warning if one is accepted without a
/// valid signature.
pub(crate) fn authenticate(
    globals: &Globals,
    chain: &Chain,
    flag: UnsignedFlag,
) -> anyhow::Result<Vec<Mac>> {
    let keys = keys(globals)?;
    let macs = chain.authenticate(keys.as_ref(), accepted(flag))?;
    warn(globals, &macs, keys.is_some());
    Ok(macs)
}

/// Warns of files that were accepted without a valid signature.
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

/// The weakest MAC result of several files.
pub(crate) fn weakest(macs: &[Mac]) -> Mac {
    let order = [Mac::Wrong, Mac::None, Mac::UnknownKey, Mac::NotChecked];
    order
        .into_iter()
        .find(|mac| macs.contains(mac))
        .unwrap_or(Mac::Fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_is_as_good_as_its_weakest_file() {
        assert_eq!(weakest(&[Mac::Fits, Mac::Fits]), Mac::Fits);
        assert_eq!(weakest(&[Mac::Fits, Mac::NotChecked, Mac::None]), Mac::None);
        assert_eq!(weakest(&[Mac::UnknownKey, Mac::Wrong]), Mac::Wrong);
    }
}
