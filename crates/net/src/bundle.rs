//! Bundles: one private file with the configuration, the keys and the certificate of a machine.
//!
//! ```text
//! # mcomp bundle 1: …
//! [cluster]                      mcomp.cfg
//! #:host 10.0.0.1                missing in the bundle of clients
//! #:secret client 3f5c…          each line of the secret; then the same for ca, cert and key
//! #:sum 91aa…                    BLAKE3 of all bytes before this line
//! ```
//!
//! The keys are comments for TOML. So a bundle is a valid mcomp.cfg, and it is also its own secret
//! and its own TLS files: each reader takes its part, and no key is unpacked to a disk.
//!
//! Leaves out signatures. The sum finds damage, and the way of the file must be trusted.

use std::fmt;

/// Maximum size of a bundle. That of 256 servers with the longest names is smaller.
pub const MAX_BYTES: u64 = 512 << 10;

/// Start of the first line. `mcomp_config` recognizes a bundle by the same bytes.
const HEAD: &str = "# mcomp bundle 1:";
/// Start of the lines that are not mcomp.cfg.
const MARK: &str = "#:";

/// Contents of a bundle, each as the text of its file. Only its frame is checked. It has no
/// `Debug`, because of the keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Bundle {
    /// Host of the servers that it is for. `None` for clients.
    pub host: Option<String>,
    /// mcomp.cfg.
    pub config: String,
    /// The secret.
    pub secret: String,
    /// Certificate of the authority.
    pub ca: String,
    /// Certificate of the machine.
    pub cert: String,
    /// Private key of the machine.
    pub key: String,
}

/// Reason why bytes are not a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBundle {
    /// The first line is wrong.
    #[error("it is not a bundle of this version: use a file that `mcomp init` has written")]
    Foreign,
    /// The sum is missing or wrong.
    #[error(
        "it is incomplete, or was changed: copy it again, or edit mcomp.cfg and run `mcomp bundle`"
    )]
    Damaged,
}

/// A file inside a bundle.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Part {
    Host,
    Secret,
    Ca,
    Cert,
    Key,
    Sum,
}

impl Bundle {
    /// Checks the first line and the sum, and takes the parts out.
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
            secret: Part::Secret.of(body),
            ca: Part::Ca.of(body),
            cert: Part::Cert.of(body),
            key: Part::Key.of(body),
        })
    }
}

impl fmt::Display for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bundle {
            host,
            config,
            secret,
            ca,
            cert,
            key,
        } = self;
        let mut text =
            format!("{HEAD} it has keys, so keep it private. `mcomp join` installs it.\n");
        text.extend(config.lines().map(|line| format!("{line}\n")));
        let host = host.as_deref().unwrap_or_default();
        let parts = [
            (Part::Host, host),
            (Part::Secret, secret),
            (Part::Ca, ca),
            (Part::Cert, cert),
            (Part::Key, key),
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
    /// This part if `file` is a bundle, and otherwise the whole file.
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
            Part::Secret => "secret",
            Part::Ca => "ca",
            Part::Cert => "cert",
            Part::Key => "key",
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
        let [config, secret, ca, cert, key] =
            ["[a]\n\nb = 1\n", "s\n\nt\n", "a\n", "c\n", "k\nl\n"].map(str::to_owned);
        Bundle {
            host: host.map(str::to_owned),
            config,
            secret,
            ca,
            cert,
            key,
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
