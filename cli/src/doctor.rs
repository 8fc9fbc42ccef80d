//! `mcomp doctor`: looks for problems on this machine before they cause errors, and prints a fix
//! for each.
//!
//! We first gather the configuration and the state of the machine and cluster into an
//! [`Environment`]. Each check then turns that into a list of [`Finding`]s.
//!
//! - The command changes nothing and listens on no port. Its only write is a small test file in the
//!   backup, which it removes again.
//! - It works without a running cluster. If one is running, it requests the same status as
//!   `mcomp status`.
//! - Every warning and failure comes with a fix: a command or an edit that the user can copy.
//! - No fix deletes memory that a server could still use, or takes a file away from the user that
//!   the servers run as.
//! - The exit code is 0 if no check failed, even if some were skipped. It is 1 if a check failed or
//!   the cluster is down, and 78 if mcomp.cfg is invalid.
//!
//! We don't check the speed of disks or networks, or account for resources that other programs may
//! need later.

mod addresses;
mod backup;
mod clock;
mod cluster;
mod environment;
mod findings;
mod folders;
mod limits;
mod mapping;
mod memory;
mod metadata;
mod security;
mod segments;
mod snapshots;
mod threads;

use mcomp_net::is_local;

use crate::exit::Exit;
use crate::globals::Globals;
use crate::output;

use environment::Environment;
use findings::{DoctorReport, Finding};

/// All checks, in the order in which the user should fix their problems.
const CHECKS: [fn(&Environment) -> Vec<Finding>; 18] = [
    cluster::check_config,
    security::check_secret,
    security::check_encryption,
    memory::check,
    segments::check,
    cluster::check_health,
    cluster::check_down,
    segments::check_removal,
    limits::check,
    threads::check,
    addresses::check,
    cluster::check_reach,
    clock::check,
    mapping::check,
    metadata::check,
    snapshots::check,
    backup::check,
    metadata::check_op_log,
];

pub(crate) fn run(globals: &Globals) -> anyhow::Result<Exit> {
    let environment = Environment::collect(globals.config()?, globals.verbose > 0, is_local)?;
    let report = DoctorReport::new(
        CHECKS
            .iter()
            .flat_map(|check| check(&environment))
            .collect(),
    );
    output::reply(globals.json, &report, report.text(globals.quiet))?;
    Ok(if report.is_ok() {
        Exit::DONE
    } else {
        Exit::NEGATIVE
    })
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};
    use std::path::Path;

    use mcomp_client::admin::ServerStatus;
    use mcomp_config::{Config, Overrides};

    use super::findings::Level;
    use super::*;
    use crate::exposed::PLAINTEXT_RISK;

    /// Two servers that do not run.
    const CONFIG: &str = "
        cluster = { name = 'doctor-test', k = '4KiB', n = 2 }
        snapshot = { every = 'off' }
        [[server]]
        address = '127.0.0.1:1'
        snapshot = '127.0.0.1:2'
        [[server]]
        address = '127.0.0.2:1'
        snapshot = '127.0.0.2:2'
    ";

    fn parse(text: &str) -> Config {
        Config::parse(text, Path::new("/mcomp.cfg"), &Overrides::default()).unwrap()
    }

    fn findings(is_local: impl Fn(SocketAddr) -> bool) -> Vec<Finding> {
        let environment = Environment::collect(parse(CONFIG), false, is_local).unwrap();
        CHECKS
            .iter()
            .flat_map(|check| check(&environment))
            .collect()
    }

    fn levels<'a>(findings: &'a [Finding], check: &'a str) -> Vec<Level> {
        findings
            .iter()
            .filter(|finding| finding.check == check)
            .map(|finding| finding.level)
            .collect()
    }

    #[test]
    fn a_machine_without_servers_needs_only_the_cluster() {
        let findings = findings(|_| false);
        let servers = findings
            .iter()
            .find(|finding| finding.check == "servers")
            .unwrap();
        assert_eq!(servers.level, Level::Warn);
        assert!(
            servers.what.contains("127.0.0.1:1, 127.0.0.2:1"),
            "{}",
            servers.what
        );
        for check in [
            "remove_ipc",
            "open_files",
            "file_size",
            "address_space",
            "threads",
            "address",
            "metadata",
            "snapshot_dir",
        ] {
            assert_eq!(levels(&findings, check), [Level::Skipped], "{check}");
        }
        assert_eq!(
            levels(&findings, "reach"),
            [Level::Warn; 4],
            "two servers and two snapshot processes"
        );
        let failures = findings
            .iter()
            .filter(|finding| finding.level == Level::Fail);
        assert_eq!(
            failures.map(|finding| finding.check).collect::<Vec<_>>(),
            ["health"]
        );
    }

    /// 192.0.2.0/24 is reserved for documentation (RFC 5737), and nothing is sent there.
    #[test]
    fn reachable_address_without_a_secret_fails() {
        let mut environment = Environment::collect(parse(CONFIG), false, |_| false).unwrap();
        assert!(
            security::check_secret(&environment)
                .iter()
                .all(|finding| finding.level == Level::Ok)
        );
        environment.config = parse(&CONFIG.replace("127.0.0.2:2", "192.0.2.1:2"));
        let findings = security::check_secret(&environment);
        assert_eq!((findings.len(), findings[0].level), (1, Level::Fail));
        assert!(
            findings[0].what.contains("server.1.snapshot = 192.0.2.1:2"),
            "{findings:?}"
        );
        let fix = findings[0].fix.as_deref().unwrap();
        assert!(
            fix.starts_with("mcomp secret create --config /mcomp.cfg;"),
            "{fix}"
        );
    }

    #[test]
    fn encryption_is_reported_for_both_sides() {
        // Checks a configuration with this `[security]` section, against a server 0 that replies.
        let check = |security: &str, allows_plaintext: bool| {
            let mut environment = Environment::collect(parse(CONFIG), false, |_| false).unwrap();
            environment.config = parse(&format!("{CONFIG}\n[security]\n{security}"));
            environment.status.servers[0].status = Ok(ServerStatus {
                allows_plaintext,
                ..ServerStatus::default()
            });
            let [finding] = security::check_encryption(&environment).try_into().unwrap();
            finding
        };
        let on = "secret_file = 'a'";
        let off = "secret_file = 'a'\nencrypt = false";
        assert_eq!(check("encrypt = false", false).level, Level::Skipped);
        assert_eq!(check(on, false).level, Level::Ok);
        for (security, allows_plaintext, is_one_sided) in
            [(off, true, false), (off, false, true), (on, true, true)]
        {
            let Finding { level, what, .. } = check(security, allows_plaintext);
            assert_eq!(level, Level::Warn, "{what}");
            assert!(what.contains(PLAINTEXT_RISK), "{what}");
            assert_eq!(what.contains("stay encrypted"), is_one_sided, "{what}");
            assert_eq!(what.contains("encryption is off"), !is_one_sided, "{what}");
        }
    }

    #[test]
    fn missing_replies_of_other_machines_are_warnings() {
        let findings = findings(|address| address.ip() == IpAddr::from([127, 0, 0, 1]));
        assert_eq!(levels(&findings, "reach"), [Level::Warn; 2]);
        let fix = findings
            .iter()
            .find(|finding| finding.check == "reach")
            .and_then(|finding| finding.fix.as_deref());
        assert_eq!(
            fix,
            Some("on that machine: mcomp doctor --config /mcomp.cfg")
        );
        assert!(
            findings
                .iter()
                .any(|finding| finding.check == "servers" && finding.what == "it has server 0")
        );
    }
}
