//! systemd is process 1 of new namespaces. It sees only the units of this test, and the settings of
//! the kernel are read-only.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{await_remedy, setup};
use crate::harness::{Cluster, MCOMP, Process, has_or_skip, is_root_or_skip, skip, wait_until};

const SYSTEMD: &str = "/lib/systemd/systemd";

/// The arguments are the folder with the units, and systemd.
const BOOT: &str = "
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mount -t cgroup2 none /sys/fs/cgroup
    mount --bind -o ro /proc/sys /proc/sys
    mount --bind -o ro /etc /etc
    mount -t tmpfs -o ro tmpfs /etc/systemd
    mkdir -p /run/systemd/system /run/none
    cp \"$0\"/*.service \"$0\"/*.target /run/systemd/system
    export container=test SYSTEMD_UNIT_PATH=/run/systemd/system
    export SYSTEMD_GENERATOR_PATH=/run/none SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/run/none
    exec \"$1\" --system --unit=test.target --log-target=null";

/// A booted machine. Dropping it kills its processes, and removes its control group.
struct Machine {
    unshare: Option<Process>,
    group: PathBuf,
}

impl Machine {
    fn boot(cluster: &Cluster) -> Option<Machine> {
        let groups = fs::read_to_string("/proc/self/cgroup").expect("Linux has it");
        let own = groups
            .lines()
            .find_map(|line| line.strip_prefix("0::"))
            .unwrap_or_default();
        let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
        let root = roots
            .into_iter()
            .find(|root| Path::new(root).join("cgroup.controllers").exists());
        let group = root.map(|root| PathBuf::from(format!("{root}{own}/{}", cluster.name)));
        let Some(group) = group.filter(|group| fs::create_dir(group).is_ok()) else {
            skip("this machine has no writable control groups of version 2");
            return None;
        };
        write_units(cluster);
        let enter = "echo 0 > \"$0/cgroup.procs\" && exec \"$@\"";
        let mut command = Command::new("sh");
        command
            .args(["-c", enter])
            .arg(&group)
            .args(["setpriv", "--pdeathsig", "KILL"]);
        command.args([
            "unshare",
            "-mpufC",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            BOOT,
        ]);
        command
            .arg(cluster.dir.path())
            .arg(SYSTEMD)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let machine = Machine {
            unshare: Some(Process(command.spawn().expect("sh runs"))),
            group,
        };
        wait_until("systemd replies", || {
            machine.init().is_some() && machine.succeeds("systemctl is-active test.target")
        });
        Some(machine)
    }

    /// The id of systemd, as soon as it has moved to its own group.
    fn init(&self) -> Option<String> {
        let processes = fs::read_to_string(self.group.join("init.scope/cgroup.procs")).ok()?;
        let is_init = |pid: &&str| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "systemd\n")
        };
        processes.lines().find(is_init).map(str::to_owned)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args([
                "--mount",
                "--pid",
                "--target",
                &self.init().expect("systemd runs"),
            ])
            .args(words);
        command
    }

    fn succeeds(&self, line: &str) -> bool {
        self.command(&["sh", "-c", line])
            .output()
            .expect("nsenter runs")
            .status
            .success()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.unshare = None;
        let mut remove = Command::new("find");
        remove
            .arg(&self.group)
            .args(["-depth", "-type", "d", "-delete"])
            .stderr(Stdio::null());
        wait_until("the processes have left their groups", || {
            remove.status().is_ok() && !self.group.exists()
        });
    }
}

/// The server has a template, and the snapshot process a plain unit, as in the package.
fn write_units(cluster: &Cluster) {
    let write =
        |name: &str, text: &str| fs::write(cluster.dir.path().join(name), text).expect("a unit");
    let head = "[Unit]\nDefaultDependencies=no\n";
    let config = cluster.config_path().display();
    let service = |arguments: &str| {
        format!(
            "{head}[Service]\nType=notify\nEnvironment=MCOMP_CONFIG={config}\nExecStart={MCOMP} \
             {arguments}\nExecReload=/bin/sh -c 'kill -HUP $MAINPID'\n"
        )
    };
    write("test.target", head);
    write("mcomp-server@.service", &service("server --id %i"));
    write("mcomp-snapshotter.service", &service("snapshotter"));
}

#[test]
fn under_systemd_the_remedies_name_the_units() {
    if !is_root_or_skip("only root can run systemd") || !has_or_skip(&["systemd"]) {
        return;
    }
    let cluster = setup(1).prepare();
    let Some(machine) = Machine::boot(&cluster) else {
        return;
    };
    let config = cluster.config_path().to_str().expect("a plain path");
    let health = || machine.command(&[MCOMP, "health", "--config", config]);
    let run = |line: &str| assert!(machine.succeeds(line), "{line}");
    let apply = |kind: &str, expected: &str| {
        for line in await_remedy(health, kind, expected).iter() {
            run(line);
        }
    };

    apply("unreachable", "`systemctl start mcomp-server@0`");
    apply("snapshots", "`systemctl start mcomp-snapshotter`");
    cluster.ok(&["write", "0", "kept", "--remote"]);
    run("systemctl kill --signal STOP mcomp-server@0");
    apply(
        "unreachable",
        "`systemctl kill --signal CONT mcomp-server@0`",
    );
    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    apply("segment_unlinked", "`systemctl reload mcomp-server@0`");
    let await_health = || {
        wait_until("the cluster is healthy", || {
            health().output().expect("it runs").status.success()
        })
    };
    await_health();
    run("systemctl kill --signal KILL mcomp-server@0");
    wait_until("systemd has noticed it", || {
        !machine.succeeds("systemctl is-active mcomp-server@0")
    });
    apply("unreachable", "`systemctl start mcomp-server@0`");
    await_health();
    assert_eq!(cluster.ok(&["read", "0", "4", "--remote"]), b"kept");
}
