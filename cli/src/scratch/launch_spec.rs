//! The two lines that pass through a launcher: the launch spec to a node daemon's stdin, and the
//! announcement from its stdout.

use std::net::SocketAddr;

use mcomp_net::auth::Keyring;
use serde::{Deserialize, Serialize};

use crate::exit::{CliError, Exit};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Beginning of an announcement. Login scripts and banners print to the same stream, also without a
/// newline.
const MARKER: &str = "mcomp node daemon listens at ";

/// The program that starts a node daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Launcher {
    /// The controller itself, on its own machine.
    Controller,
    Ssh,
    Slurm,
    /// The Python program, through Dask or Ray. The standard streams of the node daemon are one
    /// socket.
    Owner,
}

/// The first line of a node daemon's stdin. It has no `Debug`, because it contains the secret.
#[derive(Serialize, Deserialize)]
struct LaunchSpec {
    version: String,
    launcher: Launcher,
    secret: String,
}

/// Formats a launch spec, with its newline.
pub(super) fn encode(launcher: Launcher, keyring: &Keyring) -> String {
    let launch_spec = LaunchSpec {
        version: VERSION.to_owned(),
        launcher,
        secret: keyring.to_text(),
    };
    serde_json::to_string(&launch_spec).expect("strings are valid JSON") + "\n"
}

/// Parses a launch spec. An error shows no part of the secret.
pub(super) fn decode(line: &str) -> Result<(Launcher, Keyring), CliError> {
    let invalid =
        || CliError::usage("stdin has no launch spec: run `mcomp scratch` without --node-daemon");
    let LaunchSpec {
        version,
        launcher,
        secret,
    } = serde_json::from_str(line).map_err(|_| invalid())?;
    if version != VERSION {
        let text = format!(
            "mcomp has version {VERSION} here, and {version} at the controller: install the same \
             one"
        );
        return Err(CliError::new(Exit::VERSION, "version", text));
    }
    Ok((launcher, Keyring::parse(&secret).map_err(|_| invalid())?))
}

/// Formats the addresses of a node daemon, the best one first.
pub(super) fn announce(addresses: &[SocketAddr]) -> String {
    let words: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    format!("{MARKER}{}", words.join(" "))
}

/// The addresses in a line, if it is an announcement.
pub(super) fn announced(line: &str) -> Option<Vec<SocketAddr>> {
    let (_, words) = line.split_once(MARKER)?;
    words
        .split_whitespace()
        .map(|word| word.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_is_found_behind_a_banner() {
        let addresses: Vec<SocketAddr> =
            vec!["192.0.2.1:7".parse().unwrap(), "[::1]:8".parse().unwrap()];
        assert_eq!(
            announced(&format!("Welcome!{}\r", announce(&addresses))),
            Some(addresses)
        );
        assert_eq!(announced("Welcome to 192.0.2.1:7"), None);
    }
}
