//! Arguments for the commands that generate and install a cluster's files: configuration,
//! bundles and man pages.

use std::path::PathBuf;

use clap::Args;
use mcomp_config::{HostPort, parse_zone};

use super::value;

/// Default port of the first server on each host.
pub(crate) const FIRST_PORT: u16 = 7401;

/// Arguments of `mcomp init`.
#[derive(Args, Debug)]
#[command(after_help = "\
Writes mcomp.cfg, the secret, a private HOST.bundle for each host, and client.bundle. Then prints \
the command to run for each host. If any of these files already exists, it changes nothing and \
exits with 1.

On each host, servers listen on ports from 7401 up, and their snapshot processes on ports from \
7501 up. The servers are ordered so that the replicas of each block are in different zones. To \
change other settings, edit mcomp.cfg and run `mcomp bundle`.

Keep the folder private and safe. Commands run inside it have access to the cluster, and `mcomp \
member add` writes the bundles of new hosts there.

Examples:
  mcomp init --hosts 10.0.0.1,10.0.0.2,10.0.0.3
  mcomp init --hosts a,b,c --servers 6 --replicas 3 -k 16GiB --dir grid
  mcomp init --hosts a,b,c,d,e,f --zones r1,r1,r2,r2,r3,r3 --replicas 3
  mcomp init --hosts d,e,f --name grid --secret saved/mcomp.secret")]
pub(crate) struct InitArgs {
    /// Host names or IP addresses, each optionally with the port of its first server
    #[arg(long, required = true, value_name = "HOST,...")]
    #[arg(value_delimiter = ',', value_parser = host_arg)]
    pub(crate) hosts: Vec<HostPort>,
    /// Total number of servers [default: one per host]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) servers: Option<u16>,
    /// Memory per server
    #[arg(short, long, value_name = "SIZE", default_value = "64MiB", value_parser = value::size)]
    pub(crate) k: u64,
    /// Copies of each block: 1, 3 or 5; cannot be changed later, and memory mapping requires 1
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) replicas: u32,
    /// Zone of each host, such as its rack [default: the host]
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',', value_parser = parse_zone)]
    pub(crate) zones: Vec<String>,
    /// Name of the cluster [default: the folder's name plus random letters]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Use the keys in this secret file instead of new ones, for example to restore the snapshots
    /// of a lost cluster with the same --name
    #[arg(long, value_name = "FILE")]
    pub(crate) secret: Option<PathBuf>,
    /// Write the files to this folder [default: the folder of --config, or the current folder]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) encryption: EncryptionFlag,
}

/// The `--no-encrypt` flag of the commands that create a cluster on several machines.
#[derive(Args, Debug)]
pub(crate) struct EncryptionFlag {
    /// Authenticate connections but do not encrypt them, which is faster; anyone on the network
    /// path can then read, change and take over a connection
    #[arg(long)]
    pub(crate) no_encrypt: bool,
}

/// Arguments of `mcomp join`.
#[derive(Args, Debug)]
#[command(after_help = "\
Checks a bundle written by `mcomp init`, `mcomp bundle` or `mcomp member`, and installs its files \
in /etc/mcomp, or in ~/.config/mcomp for users other than root. Commands and programs search both \
folders. It then enables and starts this host's systemd units; without systemd, it prints the \
commands that start the servers. The client bundle starts nothing.

It is safe to run the command again. A newer bundle of the same cluster replaces the files and \
reloads the units, or restarts them if their [[server]] or the snapshot master has changed. Exits \
with 65 if the bundle is damaged, with 78 if it is for another host or cluster or would roll the \
settings back, and with 75 if another process is using its ports.

Examples:
  sudo mcomp join 10.0.0.1.bundle
  ssh 10.0.0.1 sudo mcomp join < 10.0.0.1.bundle
  mcomp join client.bundle")]
pub(crate) struct JoinArgs {
    /// Bundle file, or - for stdin [default: stdin]
    pub(crate) bundle: Option<PathBuf>,
    /// Install the files in this folder, and leave the systemd units alone
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Install the files without starting anything
    #[arg(long)]
    pub(crate) no_start: bool,
    /// Install the bundle even if it is older than the installed settings, or undoes manual edits
    #[arg(long)]
    pub(crate) force: bool,
}

/// Arguments of `mcomp bundle`.
#[derive(Args, Debug)]
#[command(after_help = "\
Run this command in the folder created by `mcomp init`, after changing mcomp.cfg or the secret. It \
writes the bundles next to mcomp.cfg, and prints their paths. Install them with `mcomp join`, one \
machine at a time.

Examples:
  mcomp bundle
  mcomp bundle client
  mcomp secret rotate && mcomp bundle")]
pub(crate) struct BundleArgs {
    /// Hosts to write bundles for, or `client` [default: all]
    #[arg(value_name = "HOST", value_parser = host)]
    pub(crate) names: Vec<String>,
}

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn host(text: &str) -> Result<String, String> {
    let address =
        with_first_port(text).ok_or("write a host name or an IP address, without a port")?;
    Ok(address.host())
}

/// Parses `HOST` or `HOST:PORT`. The port defaults to [`FIRST_PORT`].
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(super) fn host_arg(text: &str) -> Result<HostPort, String> {
    let address = with_first_port(text).or_else(|| text.parse().ok());
    address.ok_or_else(|| {
        "write the name or the IP address of one machine, such as node7 or 10.0.0.7:7401".to_owned()
    })
}

fn with_first_port(host: &str) -> Option<HostPort> {
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    let text = if is_bare_ipv6 {
        format!("[{host}]:{FIRST_PORT}")
    } else {
        format!("{host}:{FIRST_PORT}")
    };
    text.parse().ok()
}

/// Arguments of `mcomp man`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp man ~/.local/share/man/man1 && man mcomp-snapshot-create
  mcomp man --markdown > commands.md")]
pub(crate) struct ManArgs {
    /// Folder for the pages
    #[arg(value_name = "DIR", required_unless_present = "markdown")]
    pub(crate) dir: Option<PathBuf>,
    /// Print all pages as one Markdown document instead
    #[arg(long, conflicts_with_all = ["dir", "json"])]
    pub(crate) markdown: bool,
}
