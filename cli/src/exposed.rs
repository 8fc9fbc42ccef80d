//! Checks on who can reach the addresses in mcomp.cfg.
//!
//! An address is *exposed* if other machines can reach it although the cluster has no secret to
//! authenticate them. Servers and snapshot processes refuse to start on such an address, so
//! `mcomp config check` warns about it and `mcomp doctor` reports a failure. They also refuse to
//! start in the opposite case, where other machines need an address but cannot reach it.
//!
//! Host names that don't resolve are ignored here, because no process could listen on them anyway.

use mcomp_config::{Config, HostPort};
use mcomp_net::is_open_to_others;

use crate::exit::{CliError, Exit};

/// What `security.encrypt = false` gives up, as `mcomp init`, `status` and `doctor` explain it.
pub(crate) const PLAINTEXT_RISK: &str = "peers are still authenticated when they connect, but \
                                         anyone on the network path can read, change and take \
                                         over the connection";

/// The mcomp.cfg setting that we tell users to add after `mcomp secret create`.
pub(crate) const EDIT: &str = "secret_file = \"mcomp.secret\" in [security]";

/// Lists the addresses that other machines could reach without authentication, each formatted as
/// `key = address`. The list is empty if the cluster has a secret.
pub(crate) fn exposed(config: &Config) -> Vec<String> {
    if config.secret_file().is_some() {
        return Vec::new();
    }
    let open = endpoints(config).filter(|(_, endpoint)| is_open_to_others(endpoint.as_str()));
    open.map(|(key, endpoint)| format!("{key} = {endpoint}"))
        .collect()
}

/// Fails if this process's address `own` is a host name that resolves to loopback here, while the
/// cluster includes other machines. The process would listen where its peers cannot reach it. This
/// happens easily, because Debian's default /etc/hosts maps the machine's own name to a loopback
/// address.
pub(crate) fn check_reachable(config: &Config, own: &HostPort) -> Result<(), CliError> {
    let first_ip = |endpoint: &HostPort| Some(endpoint.resolve().ok()?.first()?.ip());
    let Some(ip) = first_ip(own).filter(|ip| own.ip().is_none() && ip.is_loopback()) else {
        return Ok(());
    };
    if config
        .servers()
        .iter()
        .filter_map(|server| first_ip(&server.address))
        .all(|ip| ip.is_loopback())
    {
        return Ok(());
    }
    let text = format!(
        "{own} is the loopback address {ip} here, which other machines cannot reach: correct \
         /etc/hosts, write an IP address in mcomp.cfg, or pass --listen 0.0.0.0:{}",
        own.port()
    );
    Err(CliError::new(Exit::CONFIG, "config", text))
}

/// The addresses of all servers and snapshot processes, each with its key in mcomp.cfg.
pub(crate) fn endpoints(config: &Config) -> impl Iterator<Item = (String, &HostPort)> {
    config
        .servers()
        .iter()
        .enumerate()
        .flat_map(|(id, server)| {
            let snapshot = server
                .snapshot
                .iter()
                .map(move |endpoint| (format!("server.{id}.snapshot"), endpoint));
            std::iter::once((format!("server.{id}.address"), &server.address)).chain(snapshot)
        })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mcomp_config::Overrides;

    use super::*;

    /// 192.0.2.0/24 is reserved for documentation (RFC 5737), and nothing is sent there.
    #[test]
    fn reachable_addresses_without_a_secret_are_exposed() {
        let exposed_with = |end: &str| {
            let text = format!(
                "cluster = {{ name = 'demo', k = '4KiB', n = 2 }}
                [[server]]\naddress = '127.0.0.1:1'\nsnapshot = '192.0.2.1:2'
                [[server]]\naddress = '192.0.2.2:1'\nsnapshot = '[::1]:2'\n{end}"
            );
            exposed(&Config::parse(&text, Path::new("mcomp.cfg"), &Overrides::default()).unwrap())
        };
        assert_eq!(
            exposed_with(""),
            [
                "server.0.snapshot = 192.0.2.1:2",
                "server.1.address = 192.0.2.2:1"
            ]
        );
        assert!(exposed_with("[security]\nsecret_file = 'mcomp.secret'").is_empty());
    }
}
