//! Arguments of the commands that make files for an installation.

use std::path::PathBuf;

use clap::Args;

/// `mcomp cert`.
#[derive(Args, Debug)]
#[command(after_help = "\
Writes ca.pem, cert.pem and key.pem to DIR/HOST for each host, and prints these folders. Copy each folder to its machine, \
and name the files as tls_ca, tls_cert and tls_key in [security] of mcomp.cfg. A machine that runs only clients may have \
any name.

The first run also creates the authority of the cluster: DIR/ca.pem and DIR/ca.key. Keep ca.key off the servers. Later \
runs use this authority and the existing keys, so a renewal changes only cert.pem. SIGHUP makes a process read it.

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
    /// Let the certificates expire after this number of days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub(crate) days: u32,
}

fn host(text: &str) -> Result<String, String> {
    let address = if text.contains(':') { format!("[{text}]:1") } else { format!("{text}:1") };
    let address: mcomp_config::HostPort =
        address.parse().map_err(|_| "write a host name or an IP address, without a port")?;
    Ok(address.host())
}

/// `mcomp man`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  mcomp man ~/.local/share/man/man1 && man mcomp-snapshot-create")]
pub(crate) struct ManArgs {
    /// Folder for the pages
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
}
