//! Checks the cluster as a whole: its configuration, the problems that its servers report, and
//! whether the processes on other machines are reachable.

use std::net::IpAddr;

use mcomp_client::Cause;
use mcomp_config::{Config, HostPort, ServerEntry, format_size};
use mcomp_launch::up::Role;
use mcomp_monitor::{ClusterProblem, NoStatus, unavailable};
use mcomp_shm::SegmentProbe;
use mcomp_wire::{ClusterProcess, Mismatch, Needs, ProblemKind};

use super::environment::{Environment, Local};
use super::findings::Finding;
use crate::exposed::endpoints;
use crate::output::{count, id_list, memory_of_servers, shell_quoted};

const CONFIG: &str = "config";
const SERVERS: &str = "servers";
const HEALTH: &str = "health";
const REACH: &str = "reach";
const OTHER_MACHINES: &str = "other machines";

/// The error kind with which a process rejects us when its mcomp.cfg differs from ours.
const WRONG_CLUSTER: &str = "wrong_cluster";

/// The error kinds that mean that a process is reachable, but rejects our configuration or version.
const REJECTIONS: [&str; 3] = [WRONG_CLUSTER, "protocol", "version"];

/// Reports which servers belong to this machine, and checks that the addresses in mcomp.cfg match
/// the running cluster and make sense on every machine.
pub(super) fn check_config(environment: &Environment) -> Vec<Finding> {
    let config = &environment.config;
    let servers = count(config.n() as usize, "server");
    let memory = memory_of_servers(config);
    let valid = format!("cluster {} of {servers} {memory} is valid", config.name());
    let mut findings = vec![
        Finding::ok(CONFIG, config.path().display(), valid),
        local_servers(environment),
    ];
    findings.extend(membership_mismatch(environment));
    findings.extend(unknown_hosts(config));
    findings.extend(mixed_loopback(config));
    findings
}

/// Warns if mcomp.cfg lists a server that the running cluster doesn't have at that address. This
/// isn't a failure, because the listed addresses are only seeds from which clients discover the
/// real membership.
fn membership_mismatch(environment: &Environment) -> Option<Finding> {
    let Environment {
        config,
        members,
        flags,
        ..
    } = environment;
    let is_member = |(id, listed): &(usize, &ServerEntry)| {
        members.get(*id).is_some_and(|at| *at == listed.address)
    };
    let (id, listed) = config
        .servers()
        .iter()
        .enumerate()
        .find(|server| !is_member(server))?;
    let subject = config.path().display();
    let address = &listed.address;
    Some(match members.get(id) {
        Some(current) => {
            let what = format!("server {id} has moved from {address} to {current}");
            Finding::warn(
                CONFIG,
                subject,
                what,
                format!("correct [[server]] in {}", shell_quoted(config.path())),
            )
        }
        None if environment.was_removed(id as u32) => {
            let fix = format!(
                "delete its [[server]] in {}, and set n = {id}",
                shell_quoted(config.path())
            );
            Finding::warn(CONFIG, subject, format!("server {id} was removed"), fix)
        }
        None => {
            let what = format!("it lists {} servers, and the cluster has {id}", config.n());
            Finding::warn(
                CONFIG,
                subject,
                what,
                format!("start server {id}; then run `mcomp member add {address} {flags}`"),
            )
        }
    })
}

fn local_servers(environment: &Environment) -> Finding {
    let ids = environment.local_ids();
    let config = &environment.config;
    let subject = "this machine";
    match ids[..] {
        [] if environment.is_guest => {
            let server = config
                .server_ids_local(mcomp_net::is_local)
                .first()
                .copied()
                .unwrap_or(0);
            let doctor = environment
                .installation
                .command(Needs::Machine.command("mcomp doctor"), server);
            Finding::skipped(
                SERVERS,
                subject,
                format!(
                    "this user or this secret is a client of its servers; `{doctor}` checks them"
                ),
            )
        }
        [] if environment.has_reply() => Finding::ok(SERVERS, subject, "it has only clients"),
        [] => {
            let addresses: Vec<&str> = config
                .servers()
                .iter()
                .map(|server| server.address.as_str())
                .collect();
            let what = format!("no server address belongs to it: {}", addresses.join(", "));
            let fix = format!(
                "ip -brief address; then correct [[server]] in {}",
                shell_quoted(config.path())
            );
            Finding::warn(SERVERS, subject, what, fix)
        }
        [id] => Finding::ok(SERVERS, subject, format!("it has server {id}")),
        _ => {
            let servers = id_list(&ids, "server", "servers");
            Finding::ok(
                SERVERS,
                subject,
                format!("it has {servers}: `mcomp up` runs all of them"),
            )
        }
    }
}

fn unknown_hosts(config: &Config) -> Vec<Finding> {
    let unknown = endpoints(config)
        .filter_map(|(key, endpoint)| Some((key, endpoint, endpoint.resolve().err()?)));
    let finding = |(key, endpoint, error): (String, &HostPort, _)| {
        let host = endpoint.host();
        Finding::warn(
            SERVERS,
            key,
            error,
            format!("getent hosts {host}; then correct the name service or mcomp.cfg"),
        )
    };
    unknown.map(finding).collect()
}

/// Warns if mcomp.cfg mixes loopback and other IP addresses. The cluster then spans several
/// machines, and a loopback address would refer to a different machine on each of them.
fn mixed_loopback(config: &Config) -> Option<Finding> {
    let literals: Vec<(String, IpAddr)> = endpoints(config)
        .filter_map(|(key, endpoint)| Some((key, endpoint.ip()?)))
        .collect();
    let (loopback, others): (Vec<_>, Vec<_>) =
        literals.iter().partition(|(_, ip)| ip.is_loopback());
    let (key, ip) = loopback.first()?;
    let (other_key, other) = others.first()?;
    let what = format!(
        "{ip} can be reached on this machine only, but {other_key} is {other}, so the cluster \
         spans several machines"
    );
    Some(Finding::warn(
        SERVERS,
        key,
        what,
        format!("give {key} an address that all machines can reach"),
    ))
}

/// Reports the problems that `mcomp health` would show. We skip unreachable processes, which have
/// their own, more detailed checks.
pub(super) fn check_health(environment: &Environment) -> Vec<Finding> {
    use ProblemKind::{LogFailed, MemoryLost, Restoring, SegmentStranded, SegmentUnlinked};
    let is_one_of = |problem: &ClusterProblem, kinds: &[ProblemKind]| {
        kinds.iter().any(|kind| kind.word() == problem.kind)
    };
    let problems = environment.status.health.problems.iter();
    let problems = problems.filter(|problem| !problem.is_unresponsive());
    let finding = |problem: &ClusterProblem| {
        let subject = format!("server {}", problem.server);
        let what = format!("{}: {}", problem.kind, problem.text);
        if is_one_of(
            problem,
            &[
                Restoring,
                MemoryLost,
                LogFailed,
                SegmentUnlinked,
                SegmentStranded,
            ],
        ) {
            Finding::fail(HEALTH, subject, what, &problem.remedy)
        } else {
            Finding::warn(HEALTH, subject, what, &problem.remedy)
        }
    };
    let zones = environment
        .status
        .topology
        .zone_warning()
        .filter(|warning| warning.problem().is_none());
    let zones =
        zones.map(|warning| Finding::warn(HEALTH, "the cluster", &warning, &warning.remedy));
    problems.map(finding).chain(zones).collect()
}

/// Reports a failure if the cluster is down, unless this machine's servers simply haven't been
/// started.
pub(super) fn check_down(environment: &Environment) -> Vec<Finding> {
    let status = &environment.status;
    let is_stopped = |local: &Local| {
        let has_run = matches!(
            local.found,
            Ok(SegmentProbe::Served { .. } | SegmentProbe::Left { clean: false })
        );
        local.server_pid.is_none() && !has_run
    };
    let awaits_start = !environment.locals.is_empty() && environment.locals.iter().all(is_stopped);
    let was_asked = status.servers.iter().all(|server| {
        !server
            .status
            .as_ref()
            .is_err_and(|error| error.kind == NoStatus::NOT_SENT)
    });
    let reasons = unavailable(&status.topology, &status.servers, &[]);
    if !was_asked || awaits_start {
        return Vec::new();
    }
    let Some(reason) = reasons.first() else {
        return Vec::new();
    };
    let is_denied = |error: &NoStatus| error.kind == NoStatus::DENIED;
    let mut servers = status.servers.iter();
    let fix = if servers.any(|server| server.status.as_ref().is_err_and(is_denied)) {
        // The problem's own remedy would be to run `mcomp doctor`.
        denial_fix(&environment.flags)
    } else {
        let first = status.health.problems.first();
        first.map_or_else(String::new, |problem| problem.remedy.clone())
    };
    vec![Finding::fail(
        HEALTH,
        "the cluster",
        format!("it is DOWN: {reason}"),
        fix,
    )]
}

/// Checks that the processes on other machines are reachable. No reply is only a warning, because
/// the fault probably lies elsewhere. A rejection is a failure, because it means that all requests
/// from this machine will be rejected.
pub(super) fn check_reach(environment: &Environment) -> Vec<Finding> {
    let status = &environment.status;
    let servers = status
        .servers
        .iter()
        .map(|one| ("server", one.id, &one.address, one.status.as_ref().err()));
    let snapshotters = status.snapshotters.iter().map(|one| {
        (
            "snapshot process",
            one.id,
            &one.address,
            one.status.as_ref().err(),
        )
    });
    // Snapshot processes are optional unless snapshots are scheduled, so we don't report missing
    // ones in an otherwise running cluster.
    let snapshotters = snapshotters.filter(|(.., error)| {
        environment.is_scheduled() || !environment.has_reply() || error.is_none()
    });
    let remote: Vec<_> = servers
        .chain(snapshotters)
        .filter(|(_, id, ..)| environment.local(*id).is_none())
        .collect();
    if remote.is_empty() {
        return vec![Finding::skipped(
            REACH,
            OTHER_MACHINES,
            "all servers belong to this machine",
        )];
    }
    if remote
        .iter()
        .any(|(.., error)| error.is_some_and(|error| error.kind == NoStatus::NOT_SENT))
    {
        let what = "requests need the secret of mcomp.cfg";
        return vec![Finding::skipped(REACH, OTHER_MACHINES, what)];
    }
    let failed = remote
        .iter()
        .filter_map(|(role, id, address, error)| Some((role, id, address, (*error)?)));
    let findings: Vec<Finding> = failed
        .map(|(role, id, address, error)| {
            let doctor = environment
                .installation
                .command(Needs::Machine.command("mcomp doctor"), *id);
            reach_finding(
                &environment.flags,
                &doctor,
                &format!("{role} {id} ({address})"),
                error,
            )
        })
        .collect();
    if findings.is_empty() {
        vec![Finding::ok(
            REACH,
            OTHER_MACHINES,
            format!("all {} processes there reply", remote.len()),
        )]
    } else {
        findings
    }
}

/// Returns the fix for a process that doesn't accept our secret, or requires one.
fn denial_fix(flags: &str) -> String {
    format!(
        "compare `mcomp secret show {flags}` with its output on a server's machine; a client needs \
         the current client.bundle, or a secret from `mcomp secret export --role client`"
    )
}

fn reach_finding(flags: &str, doctor: &str, process: &str, error: &NoStatus) -> Finding {
    if error.kind == NoStatus::DENIED {
        Finding::fail(REACH, process, &error.error, denial_fix(flags))
    } else if REJECTIONS.contains(&error.kind) {
        let fix = format!("compare `mcomp config show {flags}` with its output on that machine");
        Finding::fail(REACH, process, &error.error, fix)
    } else {
        Finding::warn(
            REACH,
            process,
            &error.error,
            format!("on that machine: {doctor}"),
        )
    }
}

/// Describes a process of this cluster that is running with a different mcomp.cfg than ours. Either
/// the process has to be restarted with the new file, or our file is wrong.
#[derive(Debug)]
pub(super) struct ConfigDifference {
    /// A description of the process, and of how its configuration differs.
    pub(super) process: String,
    pub(super) fix: String,
}

impl ConfigDifference {
    /// Works out the configuration difference from the error with which the process at `role`'s
    /// address rejected us. Returns `None` if the process belongs to another cluster, or rejected
    /// us for some other reason.
    pub(super) fn from_error(
        environment: &Environment,
        role: Role,
        error: &NoStatus,
    ) -> Option<ConfigDifference> {
        let Cause::Mismatch(mismatch) = error.cause else {
            return None;
        };
        Some(ConfigDifference {
            process: describe(role, mismatch)?,
            fix: difference_fix(environment, role, mismatch),
        })
    }
}

fn is_wrong_cluster(error: &NoStatus) -> bool {
    error.kind == WRONG_CLUSTER
}

/// Describes how the process that we expected to be `role` differs from our configuration. Returns
/// `None` if it belongs to another cluster.
fn describe(role: Role, mismatch: Mismatch) -> Option<String> {
    let (theirs, ours) = match mismatch {
        Mismatch::Cluster => return None,
        Mismatch::Id => return Some(format!("another process of this cluster, not {role}")),
        Mismatch::Replicas { process, client } => (
            count(process as usize, "replica"),
            count(client as usize, "replica"),
        ),
        Mismatch::Size { process, client } => (
            format!("k = {}", format_size(process)),
            format!("k = {}", format_size(client)),
        ),
    };
    Some(format!(
        "{role} with another mcomp.cfg: it has {theirs}, and this file has {ours}"
    ))
}

fn difference_fix(environment: &Environment, role: Role, mismatch: Mismatch) -> String {
    let config = &environment.config;
    // If the servers accept our mcomp.cfg, the file must be right, and only the snapshot process is
    // still running with an outdated copy of it.
    let servers_reject = environment
        .status
        .servers
        .iter()
        .any(|server| server.status.as_ref().is_err_and(is_wrong_cluster));
    match (role, mismatch) {
        (Role::Snapshotter(id), Mismatch::Size { .. }) if !servers_reject => {
            format!(
                "stop that process; then run `{}`",
                environment.start_command(ClusterProcess::Snapshotter(id))
            )
        }
        _ => format!(
            "undo the changes in {}, or copy the newest mcomp.cfg there",
            shell_quoted(config.path())
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mcomp_config::Overrides;

    use super::super::findings::Level;
    use super::*;

    /// 192.0.2.0/24 is reserved for documentation (RFC 5737), and nothing is sent there.
    #[test]
    fn loopback_beside_other_addresses_is_found() {
        let mixed = |first: &str, second: &str| {
            let servers = [first, second]
                .map(|address| format!("[[server]]\naddress = '{address}'\n"))
                .concat();
            let text = format!(
                "cluster = {{ name = 'demo', k = '4KiB', n = 2 }}\nsnapshot = {{ every = 'off' \
                 }}\n{servers}"
            );
            mixed_loopback(
                &Config::parse(&text, Path::new("mcomp.cfg"), &Overrides::default()).unwrap(),
            )
        };
        let finding = mixed("192.0.2.1:1", "127.0.0.1:1").unwrap();
        assert_eq!(finding.subject, "server.1.address");
        assert!(
            finding.what.contains("server.0.address is 192.0.2.1"),
            "{}",
            finding.what
        );
        assert_eq!(mixed("127.0.0.1:1", "[::1]:1"), None);
        assert_eq!(mixed("192.0.2.1:1", "192.0.2.2:1"), None);
    }

    #[test]
    fn missing_reply_warns_and_rejection_fails() {
        let level =
            |kind| reach_finding("", "", "server 1", &NoStatus::new(kind, "no reply")).level;
        assert_eq!(
            [level("unavailable"), level("timeout"), level("busy")],
            [Level::Warn; 3]
        );
        assert_eq!([level("wrong_cluster"), level("denied")], [Level::Fail; 2]);
        let denied = reach_finding("", "", "server 1", &NoStatus::new("denied", ""));
        assert!(denied.fix.unwrap().contains("mcomp secret show"));
    }

    #[test]
    fn only_processes_of_this_cluster_are_described() {
        let describe = |mismatch| describe(Role::Server(0), mismatch);
        let size = describe(Mismatch::Size {
            process: 8192,
            client: 4096,
        });
        assert!(
            size.unwrap()
                .ends_with("it has k = 8 KiB, and this file has k = 4 KiB")
        );
        assert!(
            describe(Mismatch::Id)
                .unwrap()
                .starts_with("another process of this cluster")
        );
        assert_eq!(describe(Mismatch::Cluster), None);
    }
}
