//! The two lines that the controller and a new node daemon exchange through the launcher (such as
//! ssh), before they have a direct connection.
//!
//! The *launch spec* goes to the node daemon's stdin and carries the cluster's secret. The
//! *announcement* comes back on its stdout, and lists the addresses on which it listens.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mcomp_net::auth::Keyring;
use serde::{Deserialize, Serialize};

use super::batch;
use super::channel::{Channel, SigtermScope};
use super::ports::Ports;
use crate::Error;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The text that precedes a node daemon's addresses in its output. Login scripts and banners write
/// to the same stream, possibly without a final newline, so we search for this marker anywhere in a
/// line.
const MARKER: &str = "mcomp node daemon listens at ";

/// The program that starts a node daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Launcher {
    /// The controller itself, which starts the node daemon on its own machine directly.
    Controller,
    Ssh,
    Slurm,
    /// The command given with `--launcher`.
    Custom,
    /// The Python program that owns the cluster, using Dask or Ray. In this case the node daemon's
    /// stdin, stdout and stderr are all the same socket.
    Owner,
}

/// Which of its machine's networks a node daemon uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Network {
    /// The network through which the launcher reached the machine, which can be loopback.
    OfLauncher,
    /// Like `OfLauncher`, but avoid loopback, because workers on other machines will connect later.
    NotLoopback,
    /// The network interface with this name.
    Interface(String),
    /// The network on which the machine has this address.
    Address(IpAddr),
}

/// The startup parameters that a node daemon reads from the first line of its stdin. This type
/// deliberately lacks `Debug`, because it contains the secret.
#[derive(Serialize, Deserialize)]
pub(super) struct LaunchSpec {
    version: String,
    secret: String,
    pub(super) launcher: Launcher,
    pub(super) network: Network,
    pub(super) ports: Ports,
    outage_timeout: Duration,
    /// The ID of the batch job that the controller runs in, if any.
    batch_job: Option<String>,
    /// If set, the node daemon joins this running cluster instead of waiting for the controller.
    pub(super) running: Option<RunningCluster>,
}

/// The name and configuration of a scratch cluster that has finished starting.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RunningCluster {
    pub(super) name: String,
    /// The text of mcomp.cfg.
    pub(super) config: String,
    /// The addresses of the node daemons that run servers.
    pub(super) server_daemons: Vec<SocketAddr>,
    /// The address of the node daemon on the controller's machine.
    pub(super) controller_daemon: SocketAddr,
}

/// The one field of a launch spec that every version of mcomp can parse.
#[derive(Deserialize)]
struct Version {
    version: String,
}

impl LaunchSpec {
    pub(super) fn new(
        launcher: Launcher,
        network: Network,
        ports: Ports,
        channel: &Channel,
    ) -> LaunchSpec {
        LaunchSpec {
            version: VERSION.to_owned(),
            secret: channel.keyring.to_text(),
            launcher,
            network,
            ports,
            outage_timeout: channel.outage_timeout,
            batch_job: batch::job_id(),
            running: None,
        }
    }

    /// Encodes the parameters as one line of JSON, including the newline.
    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings are valid JSON") + "\n"
    }

    /// Decodes the parameters and their secret, and checks that the controller runs the same
    /// version of mcomp. Errors never quote the line, because it contains the secret.
    pub(super) fn decode(line: &str) -> Result<(LaunchSpec, Channel), Error> {
        let invalid = || {
            Error::Usage(
                "stdin has no launch spec: run `mcomp scratch` without --node-daemon".into(),
            )
        };
        let Version { version } = serde_json::from_str(line).map_err(|_| invalid())?;
        if version != VERSION {
            let text = format!(
                "mcomp has version {VERSION} here, and {version} at the controller: install the \
                 same one"
            );
            return Err(Error::Version(text));
        }
        let spec: LaunchSpec = serde_json::from_str(line).map_err(|_| invalid())?;
        let channel = Channel {
            keyring: Keyring::parse(&spec.secret).map_err(|_| invalid())?,
            outage_timeout: spec.outage_timeout,
        };
        Ok((spec, channel))
    }

    /// Returns what it means if the calling node daemon receives SIGTERM.
    pub(super) fn sigterm_scope(&self) -> SigtermScope {
        let own_job = batch::job_id();
        match self.launcher {
            Launcher::Controller | Launcher::Slurm => SigtermScope::Job,
            _ if own_job.is_some() && own_job == self.batch_job => SigtermScope::Job,
            Launcher::Owner if own_job != self.batch_job => SigtermScope::Machine,
            _ => SigtermScope::Unknown,
        }
    }
}

/// Formats the line in which a node daemon tells the controller its addresses, in order of
/// preference.
pub(super) fn announce(addresses: &[SocketAddr]) -> String {
    let words: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    format!("{MARKER}{}", words.join(" "))
}

/// Extracts the addresses from a line produced by [`announce`]. Returns `None` for any other
/// output.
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
