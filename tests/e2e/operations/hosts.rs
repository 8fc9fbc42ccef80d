//! The units of the package: their rating by systemd, and their work on three hosts. machines.sh
//! has the hosts, and hosts.sh and disaster.sh have the steps.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::harness::{MCOMP, has_or_skip, has_private_networks_or_skip};
use crate::repository::readme::{examples, has_examples};

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn can_boot_hosts_or_skip() -> bool {
    let has_programs = has_or_skip(&["systemd", "curl", "jq", "pgrep"]);
    has_private_networks_or_skip() && has_programs
}

#[test]
fn each_unit_has_an_exposure_below_2_5() {
    if !has_or_skip(&["systemd"]) {
        return;
    }
    for unit in fs::read_dir(in_repository("deploy/systemd")).expect("the units") {
        let mut command = Command::new("systemd-analyze");
        command
            .args(["security", "--offline=true", "--threshold=24"])
            .arg(unit.expect("a unit").path());
        let output = command.output().expect("it runs");
        assert!(
            output.status.success(),
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stdout)
        );
    }
}

#[test]
fn each_template_is_its_plain_unit_with_an_id() {
    let settings = |unit: String| {
        let text = fs::read_to_string(in_repository(&format!("deploy/systemd/{unit}.service")))
            .expect("a unit");
        text.lines()
            .filter(|line| !line.starts_with('#'))
            .collect::<Vec<_>>()
            .join("\n")
    };
    for process in ["server", "snapshotter"] {
        let template = settings(format!("mcomp-{process}@"));
        let without_id = template
            .replace(" --id %i", "")
            .replace(" %i", "")
            .replace("@%i", "");
        assert_eq!(without_id, settings(format!("mcomp-{process}")));
    }
}

#[test]
fn the_steps_for_several_machines_work_under_systemd() {
    if !can_boot_hosts_or_skip() || !has_examples() {
        return;
    }
    run_on_hosts("hosts.sh", &examples().join("sieve"));
}

#[test]
fn the_manual_recovers_from_the_loss_of_all_machines() {
    let has_minio = has_or_skip(&["minio"]);
    if !can_boot_hosts_or_skip() || !has_minio {
        return;
    }
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&folders).map(|folder| folder.join("minio"));
    let minio = candidates.find(|path| path.is_file()).expect("MinIO");
    run_on_hosts("disaster.sh", &minio);
}

/// Runs one of the scripts that boot hosts. `program` is the one that it needs besides `mcomp`.
fn run_on_hosts(script: &str, program: &Path) {
    let folder = tempfile::tempdir().expect("a scratch folder");
    let mut command = Command::new(in_repository("tests/e2e/operations").join(script));
    command.arg(MCOMP).arg(program).arg(folder.path());
    let output = command.stdin(Stdio::null()).output().expect("it runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stdout)
    );
}
