//! A *bundle* is a single private file with everything that a machine needs to join a cluster: the
//! configuration and the secret keys. `mcomp join` installs it.
//!
//! ```text
//! # mcomp bundle 2: …
//! [cluster]                      the contents of mcomp.cfg
//! #:host 10.0.0.1                omitted in the bundle for clients
//! #:history 9c41e07b 5d20a3f1    one fingerprint per version of the settings, oldest first
//! #:secret client 3f5c…          one per line of the secret file
//! #:sum 91aa…                    BLAKE3 hash of all bytes before this line
//! ```
//!
//! To a TOML parser, the `#:` lines are comments, so a bundle is a valid `mcomp.cfg`. It also
//! serves as its own secret file. We extract the keys in memory, so they are never unpacked to
//! disk.
//!
//! Bundles aren't signed. The checksum only detects accidental damage, so the file must be
//! transferred over a trusted channel.

use std::fmt;

/// Maximum size of a bundle in bytes. This is enough for 256 servers with the longest possible
/// names.
pub const MAX_BYTES: u64 = 512 << 10;

/// The start of a bundle's first line. `mcomp_config` recognizes bundles by the same prefix.
const HEAD: &str = "# mcomp bundle 2:";
/// The prefix of the lines that a bundle adds after the `mcomp.cfg` text. TOML treats them as
/// comments.
const MARK: &str = "#:";

/// The files packed in a bundle, as unparsed text. This type doesn't implement `Debug`, because it
/// contains secret keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Bundle {
    /// The host whose servers this bundle is for, or `None` in the bundle for clients.
    pub host: Option<String>,
    /// The contents of `mcomp.cfg`.
    pub config: String,
    /// The fingerprints of all versions of the cluster's settings, oldest first. The last one
    /// belongs to this bundle. `mcomp join` uses them to tell an update from a rollback.
    pub history: String,
    /// The contents of the secret file.
    pub secret: String,
}

/// Why a file isn't a valid bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBundle {
    /// The file doesn't start with the header line of a bundle that this version understands.
    #[error("it is not a bundle of this version: use a file that `mcomp init` has written")]
    Foreign,
    /// The checksum is missing or wrong.
    #[error(
        "it is incomplete, or was changed: copy it again, or edit mcomp.cfg and run `mcomp bundle`"
    )]
    Damaged,
}

/// A section of a bundle. All of a section's lines start with the same prefix, such as `#:secret`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Part {
    Host,
    History,
    Secret,
    Sum,
}

impl Bundle {
    /// Verifies the bundle's header line and checksum, and extracts the files in it.
    pub fn parse(bytes: &[u8]) -> Result<Bundle, BadBundle> {
        if !is_bundle(bytes) {
            return Err(BadBundle::Foreign);
        }
        let text = str::from_utf8(bytes).map_err(|_| BadBundle::Damaged)?;
        let last_line = text.trim_end().rfind('\n').ok_or(BadBundle::Damaged)? + 1;
        let (body, last) = text.split_at(last_line);
        if last.trim_end() != sum_line(body) {
            return Err(BadBundle::Damaged);
        }
        let config = body
            .split_inclusive('\n')
            .skip(1)
            .filter(|line| !line.starts_with(MARK));
        Ok(Bundle {
            host: Part::Host.of(body).lines().next().map(str::to_owned),
            config: config.collect(),
            history: Part::History.of(body),
            secret: Part::Secret.of(body),
        })
    }
}

impl fmt::Display for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bundle {
            host,
            config,
            history,
            secret,
        } = self;
        let mut text =
            format!("{HEAD} it has keys, so keep it private. `mcomp join` installs it.\n");
        text.extend(config.lines().map(|line| format!("{line}\n")));
        let host = host.as_deref().unwrap_or_default();
        let parts = [
            (Part::Host, host),
            (Part::History, history),
            (Part::Secret, secret),
        ];
        for (part, contents) in parts {
            text.extend(
                contents
                    .lines()
                    .map(|line| format!("{}{line}\n", part.prefix())),
            );
        }
        writeln!(f, "{text}{}", sum_line(&text))
    }
}

impl Part {
    /// Extracts this section if `file` is a bundle. Any other file is returned unchanged.
    pub(crate) fn or_whole(self, file: Vec<u8>) -> Vec<u8> {
        if is_bundle(&file) {
            self.of(&String::from_utf8_lossy(&file)).into_bytes()
        } else {
            file
        }
    }

    fn of(self, bundle: &str) -> String {
        let prefix = self.prefix();
        bundle
            .split_inclusive('\n')
            .filter_map(|line| line.strip_prefix(&prefix))
            .collect()
    }

    fn prefix(self) -> String {
        let word = match self {
            Part::Host => "host",
            Part::History => "history",
            Part::Secret => "secret",
            Part::Sum => "sum",
        };
        format!("{MARK}{word} ")
    }
}

pub(crate) fn is_bundle(file: &[u8]) -> bool {
    file.starts_with(HEAD.as_bytes())
}

fn sum_line(before: &str) -> String {
    format!(
        "{}{}",
        Part::Sum.prefix(),
        blake3::hash(before.as_bytes()).to_hex()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bundle(host: Option<&str>) -> Bundle {
        Bundle {
            host: host.map(str::to_owned),
            config: "[a]\n\nb = 1\n".to_owned(),
            history: "1 2\n".to_owned(),
            secret: "s\n\nt\n".to_owned(),
        }
    }

    #[test]
    fn each_part_comes_back() {
        let secret_of = |file: String| Part::Secret.or_whole(file.into_bytes());
        for bundle in [bundle(None), bundle(Some("fd00::7"))] {
            let mut read = Bundle::parse(bundle.to_string().as_bytes()).unwrap();
            assert!(read == bundle, "{read}");
            read.secret = "other\n".to_owned();
            assert_eq!(secret_of(read.to_string()), b"other\n");
        }
        assert_eq!(secret_of("#:secret plain".to_owned()), b"#:secret plain");
    }

    #[test]
    fn each_cut_and_each_changed_byte_is_noticed() {
        let bytes = bundle(Some("a")).to_string().into_bytes();
        for at in 0..bytes.len() - 1 {
            assert!(Bundle::parse(&bytes[..at]).is_err(), "{at} bytes");
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(Bundle::parse(&changed).is_err(), "byte {at}");
        }
    }
}
