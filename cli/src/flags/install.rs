//! Arguments of the commands that make files for an installation.

use std::path::PathBuf;

use clap::Args;
use mcomp_config::{HostPort, parse_zone};

use super::value;

/// Number of days for which a certificate is valid by default.
pub(crate) const CERTIFICATE_DAYS: u32 = 365;
/// Port of the first server of a host.
const FIRST_PORT: u16 = 7401;

/// `mcomp init`.
#[derive(Args, Debug)]
#[command(after_help = "\
Writes mcomp.cfg, the secret, the authority in certs, a private HOST.bundle for each host, and \
                        client.bundle. Then prints the commands for the hosts. Exits with 1, and \
                        changes nothing, if one of these files exists.

The servers of a host listen on the ports from 7401 on, and their snapshot processes on those from \
                        7501 on. The order of the servers keeps the copies of each block in \
                        different zones. For other settings, edit mcomp.cfg and run `mcomp \
                        bundle`.

Keep the folder private and safe. Commands that run in it use the cluster, and `mcomp member add` \
                        needs its authority.

Examples:
  mcomp init --hosts 10.0.0.1,10.0.0.2,10.0.0.3
  mcomp init --hosts a,b,c --servers 6 --replicas 3 -k 16GiB --dir grid
  mcomp init --hosts a,b,c,d,e,f --zones r1,r1,r2,r2,r3,r3 --replicas 3")]
pub(crate) struct InitArgs {
    /// Names or IP addresses of the machines, each with an optional first port
    #[arg(long, required = true, value_name = "HOST,...")]
    #[arg(value_delimiter = ',', value_parser = host_arg)]
    pub(crate) hosts: Vec<HostPort>,
    /// Number of servers of all hosts together [default: one on each]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) servers: Option<u16>,
    /// Memory of each server
    #[arg(short, long, value_name = "SIZE", default_value = "64MiB", value_parser = value::size)]
    pub(crate) k: u64,
    /// Copies of each block: 1, 3 or 5; it cannot change later, and mappings need 1
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) replicas: u32,
    /// Zone of each host, such as its rack [default: the host]
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',', value_parser = parse_zone)]
    pub(crate) zones: Vec<String>,
    /// Name of the cluster [default: that of the folder, and random letters]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Write the files to this folder [default: that of --config, or the current one]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) validity: ValidityFlag,
}

/// `mcomp join`.
#[derive(Args, Debug)]
#[command(after_help = "\
Checks a bundle of `mcomp init`, `mcomp bundle` or `mcomp member`, and writes its files to \
                        /etc/mcomp. Then enables and starts the units of this host. Without \
                        systemd, it prints the commands that start the servers. For other users \
                        than root, the folder is ~/.config/mcomp. Commands and programs find \
                        both folders. The bundle of clients starts nothing.

The command may be repeated. A later bundle of the same cluster replaces the files and reloads the \
                        units. It restarts those whose [[server]] or snapshot master has \
                        changed. Exits with 65 for a damaged bundle, with 78 for one of another \
                        host or cluster, and with 75 if another process has its ports.

Examples:
  sudo mcomp join 10.0.0.1.bundle
  ssh 10.0.0.1 sudo mcomp join < 10.0.0.1.bundle
  mcomp join client.bundle")]
pub(crate) struct JoinArgs {
    /// File of the bundle, or - for stdin [default: stdin]
    pub(crate) bundle: Option<PathBuf>,
    /// Write the files to this folder, and leave the units alone
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Write the files only
    #[arg(long)]
    pub(crate) no_start: bool,
}

/// `mcomp bundle`.
#[derive(Args, Debug)]
#[command(after_help = "\
Run this command in the folder of `mcomp init`: after a change of mcomp.cfg or of the secret, and \
                        before the certificates expire. It prints the files. Install each with \
                        `mcomp join`, on one machine after the other.

Examples:
  mcomp bundle
  mcomp bundle client --days 30
  mcomp secret rotate && mcomp bundle")]
pub(crate) struct BundleArgs {
    /// Hosts of servers, or `client` [default: all]
    #[arg(value_name = "HOST", value_parser = host)]
    pub(crate) names: Vec<String>,
    #[command(flatten)]
    pub(crate) validity: ValidityFlag,
}

/// Lifetime of new certificates.
#[derive(Args, Debug)]
pub(crate) struct ValidityFlag {
    /// Let the certificates expire after this number of days
    #[arg(long, value_name = "N", default_value_t = CERTIFICATE_DAYS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub(crate) days: u32,
}

/// `mcomp cert`.
#[derive(Args, Debug)]
#[command(after_help = "\
Writes ca.pem, cert.pem and key.pem to DIR/HOST for each host, and prints these folders. Copy each \
                        folder to its machine, and name the files as tls_ca, tls_cert and \
                        tls_key in [security] of mcomp.cfg. A machine that runs only clients may \
                        have any name.

The first run also creates the authority of the cluster: DIR/ca.pem and DIR/ca.key. Keep ca.key \
                        off the servers. Later runs use this authority and the existing keys, so \
                        a renewal changes only cert.pem. SIGHUP makes a process read it.

Examples:
  mcomp cert
  mcomp cert laptop --days 30
  mcomp cert 10.0.0.4 --dir /root/mcomp-certs")]
pub(crate) struct CertArgs {
    /// Names or IP addresses of the machines [default: those of the configuration]
    #[arg(value_name = "HOST", value_parser = host)]
    pub(crate) hosts: Vec<String>,
    /// Keep the authority and the certificates in this folder
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) validity: ValidityFlag,
}

// clap only displays the error.
// ast-grep-ignore: string-error
fn host(text: &str) -> Result<String, String> {
    let address =
        with_first_port(text).ok_or("write a host name or an IP address, without a port")?;
    Ok(address.host())
}

/// A host with a port, which by default is that of its first server.
// clap only displays the error.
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

/// `mcomp man`.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  mcomp man ~/.local/share/man/man1 && man mcomp-snapshot-create"
)]
pub(crate) struct ManArgs {
    /// Folder for the pages
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
}
