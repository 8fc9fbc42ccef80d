//! Executes every command of every remedy as it is printed, from another folder, with an mcomp.cfg
//! whose name needs quotes.

/// The remedies of processes that the real systemd runs.
mod systemd;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mcomp_config::{Config, Search};
use mcomp_monitor::Installation;
use mcomp_wire::Remedy;
use serde_json::Value;

use crate::commands::up::Up;
use crate::harness::{Cluster, MCOMP, Process, Setup, freeze, is_root_or_skip, mcomp, wait_until};

/// Defines the situations in which the remedies are tried. The compiler rejects a list that lacks a
/// remedy.
macro_rules! situations {
    ($($remedies:pat => $situation:expr,)*) => {
        const SITUATIONS: &[(&str, fn())] = &[$((stringify!($remedies), $situation)),*];
        const _: fn(Remedy) = |remedy| match remedy { $($remedies => {})* };
    };
}

situations! {
    Remedy::Plain(_) => plain_remedies_have_no_command,
    Remedy::Start(..) | Remedy::Continue(..) => dead_and_frozen_processes,
    Remedy::StartOneOrAll(_) => a_stopped_cluster,
    Remedy::NameSegment(..) => a_removed_segment,
    Remedy::RestoreOrAcceptLoss(_) => lost_memory,
    Remedy::Restore => lost_replicas,
    Remedy::RecoverMetadata => lost_metadata,
    Remedy::FreeMemory => a_full_cluster,
    Remedy::SpreadZones(_) => || harms_nothing(|_| Remedy::SpreadZones(String::new())),
    Remedy::Doctor => || harms_nothing(|_| Remedy::Doctor),
    Remedy::CheckCredentials => || harms_nothing(|_| Remedy::CheckCredentials),
    Remedy::AwaitCopies => || harms_nothing(|_| Remedy::AwaitCopies),
    Remedy::AwaitSnapshots(_) => || harms_nothing(|_| Remedy::AwaitSnapshots(String::new())),
    Remedy::SkipUnavailable(..) => || {
        harms_nothing(|_| Remedy::SkipUnavailable(String::new(), String::new()))
    },
    Remedy::RestorePredecessor => || harms_nothing(|_| Remedy::RestorePredecessor),
    Remedy::Health => || harms_nothing(|_| Remedy::Health),
    Remedy::RepeatRestore => || harms_nothing(|_| Remedy::RepeatRestore),
    Remedy::AcceptLostBlocks => || harms_nothing(|_| Remedy::AcceptLostBlocks),
    Remedy::ExpelPagers => || harms_nothing(|_| Remedy::ExpelPagers),
    Remedy::ListMappings => || harms_nothing(|_| Remedy::ListMappings),
    Remedy::CreateSnapshot => || harms_nothing(|_| Remedy::CreateSnapshot),
    Remedy::ReplacePoisonedSnapshot => || harms_nothing(|_| Remedy::ReplacePoisonedSnapshot),
}

#[test]
fn every_command_of_every_remedy_runs_as_printed() {
    for (remedies, situation) in SITUATIONS {
        eprintln!("{remedies}");
        situation();
    }
}

/// A server of root would take the memory from the user of the cluster.
#[test]
fn after_a_reboot_root_starts_a_server_as_its_user() {
    if !is_root_or_skip("only root can give a file to another user") {
        return;
    }
    let mut cluster = setup(1).start_servers();
    cluster.kill_server(0);
    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    std::os::unix::fs::chown(cluster.config().metadata_file(0), Some(54321), None).expect("a file");
    let start = remedy(&cluster, "unreachable", "mcomp server --id 0").remove(0);
    let (as_user, _) = start.split_once("mcomp server").expect("a command");
    run(&format!("test \"$({as_user} id -u)\" = 54321"));
}

fn setup(n: u32) -> Setup {
    Setup::new(n, "64KiB").with("[snapshot]\nevery = \"1h\"")
}

/// A cluster whose memory and newest snapshot begin with `kept`.
fn saved(setup: Setup) -> Cluster {
    let cluster = setup.start();
    cluster.ok(&["write", "0", "kept"]);
    cluster.ok(&["snapshot", "create"]);
    cluster
}

fn assert_healthy_and_kept(cluster: &Cluster) {
    wait_until("the cluster is healthy", || {
        cluster.run(&["health"]).status.success()
    });
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
}

/// A copy of mcomp.cfg that no command finds by itself.
fn odd_config(cluster: &Cluster) -> PathBuf {
    let path = cluster.dir.path().join("it's here.cfg");
    fs::copy(cluster.config_path(), &path).expect("a copy");
    path
}

/// The commands in a remedy.
fn commands_in(remedy: &str) -> Vec<String> {
    remedy
        .split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

/// Waits until the JSON of `health` has a problem of this kind whose remedy contains `part`, and
/// returns its commands.
fn await_remedy(health: impl Fn() -> Command, kind: &str, part: &str) -> Vec<String> {
    let mut found = None;
    wait_until(
        &format!("health has a remedy for {kind} with {part:?}"),
        || {
            let output = health()
                .args(["--json", "--timeout", "1s"])
                .output()
                .expect("mcomp runs");
            let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
            let problems = report["problems"].as_array().expect("problems").iter();
            let mut remedies = problems
                .filter(|problem| problem["kind"] == kind)
                .filter_map(|problem| problem["remedy"].as_str());
            found = remedies
                .find(|remedy| remedy.contains(part))
                .map(commands_in);
            found.is_some()
        },
    );
    found.expect("it was waited for")
}

fn remedy(cluster: &Cluster, kind: &str, part: &str) -> Vec<String> {
    let health = || {
        let mut command = mcomp(&["health", "--config"]);
        command.arg(odd_config(cluster));
        command
    };
    await_remedy(health, kind, part)
}

fn shell(command: &str) -> Command {
    let folder = Path::new(MCOMP).parent().expect("a folder").display();
    let path = format!("{folder}:{}", std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("bash");
    shell
        .args(["-c", command])
        .current_dir("/")
        .env("PATH", path)
        .stdin(Stdio::null());
    shell
}

fn run(command: &str) {
    let output = shell(command).output().expect("bash runs");
    assert!(output.status.success(), "{command}: {output:?}");
}

/// Runs a command that does not end.
fn spawn(command: &str) -> Process {
    Process(
        shell(&format!("exec {command}"))
            .stdout(Stdio::null())
            .spawn()
            .expect("bash runs"),
    )
}

/// Runs the commands of a remedy whose situation other tests provoke.
fn harms_nothing(remedy: fn(&Cluster) -> Remedy) {
    let cluster = saved(setup(1));
    let config =
        Config::load(&Search::of_process(Some(odd_config(&cluster)))).expect("a configuration");
    let commands = commands_in(&Installation::new(&config, &[]).advice(&remedy(&cluster), 0));
    assert!(!commands.is_empty());
    for command in commands.iter() {
        run(command);
    }
    assert_healthy_and_kept(&cluster);
}

/// A command in a plain remedy would escape this test, and so would a remedy that is only a text.
fn plain_remedies_have_no_command() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for file in [
        "server/src/monitoring/health.rs",
        "server/src/monitoring/pager_health.rs",
        "monitor/src/health.rs",
        "monitor/src/recovery.rs",
        "snapshot/src/recovery.rs",
    ] {
        let text = fs::read_to_string(root.join(file)).expect(file);
        let code = text.split("#[cfg(test)]").next().expect("a part").lines();
        let with_command =
            code.filter(|line| !line.trim_start().starts_with("//") && line.contains('`'));
        assert_eq!(with_command.collect::<Vec<_>>(), [""; 0], "{file}");
    }
}

fn dead_and_frozen_processes() {
    let mut cluster = saved(setup(1));
    cluster.freeze_server(0);
    run(&remedy(&cluster, "unreachable", "kill -CONT")[0]);
    freeze(cluster.snapshotter_pid(0));
    run(&remedy(&cluster, "snapshots", "kill -CONT")[0]);
    cluster.kill_server(0);
    cluster.kill_snapshotter(0);
    let server = spawn(&remedy(&cluster, "unreachable", "`mcomp server")[0]);
    let snapshotter = spawn(&remedy(&cluster, "snapshots", "`mcomp snapshotter")[0]);
    assert_healthy_and_kept(&cluster);
    drop((server, snapshotter));

    let _up = Up::start(&cluster);
    for (kind, process) in [
        ("unreachable", &["0"][..]),
        ("snapshots", &["0", "--snapshotter"]),
    ] {
        for (fault, command) in [("kill", "`mcomp start"), ("freeze", "`mcomp thaw")] {
            cluster.ok(&[&[fault], process].concat());
            run(&remedy(&cluster, kind, command)[0]);
            assert_healthy_and_kept(&cluster);
        }
    }
}

fn a_stopped_cluster() {
    let mut cluster = saved(setup(1));
    cluster.kill_server(0);
    assert_eq!(
        remedy(&cluster, "unreachable", "").len(),
        1,
        "`mcomp up` is no advice while a process runs"
    );
    cluster.kill_snapshotter(0);
    let mut up = spawn(&remedy(&cluster, "unreachable", "`mcomp up")[1]);
    assert_healthy_and_kept(&cluster);
    run(&format!("kill {}", up.0.id()));
    wait_until("the cluster has stopped", || {
        up.0.try_wait().expect("a child").is_some()
    });
}

fn a_removed_segment() {
    let mut cluster = saved(setup(1));
    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    run(&remedy(&cluster, "segment_unlinked", "")[0]);
    assert_healthy_and_kept(&cluster);
    cluster.kill_server(0);
    cluster.start_server(0);
    assert_healthy_and_kept(&cluster);
}

fn reboot(cluster: &mut Cluster) {
    for id in 0..cluster.n {
        cluster.kill_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("a segment");
    }
    for id in 0..cluster.n {
        cluster.start_server(id);
    }
}

fn lost_memory() {
    let mut cluster = saved(setup(1));
    reboot(&mut cluster);
    let [restore, accept] = &remedy(&cluster, "memory_lost", "")[..] else {
        panic!("two commands")
    };
    run(restore);
    assert_healthy_and_kept(&cluster);
    reboot(&mut cluster);
    remedy(&cluster, "memory_lost", "");
    run(accept);
    assert_eq!(cluster.ok(&["read", "0", "4"]), [0; 4]);
}

fn lost_replicas() {
    let mut cluster = saved(setup(3).replicated(3));
    reboot(&mut cluster);
    let client = cluster.client();
    let is_lost = |id| {
        client
            .admin()
            .status(id)
            .is_ok_and(|status| status.state == mcomp_client::admin::ServerState::MemoryLost)
    };
    wait_until("all servers know of the loss", || (0..3).all(is_lost));
    run(&remedy(&cluster, "memory_lost", "")[0]);
    assert_healthy_and_kept(&cluster);
}

fn lost_metadata() {
    let mut cluster = saved(setup(1));
    cluster.kill_server(0);
    fs::remove_dir_all(cluster.metadata_dir()).expect("a folder");
    cluster.start_server(0);
    for command in remedy(&cluster, "log_failed", "").iter() {
        run(command);
    }
    assert_healthy_and_kept(&cluster);
}

fn a_full_cluster() {
    let cluster = setup(1).start();
    cluster.ok(&["alloc", "56KiB", "--name", "most"]);
    cluster.ok(&["snapshot", "create"]);
    cluster.ok(&["health"]);
    cluster.ok(&["alloc", "4KiB", "--name", "more"]);
    for command in remedy(&cluster, "nearly_full", "").iter() {
        run(command);
    }
    cluster.ok(&["free", "more"]);
    wait_until("the cluster is healthy", || {
        cluster.run(&["health"]).status.success()
    });
}
