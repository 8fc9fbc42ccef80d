//! `mcomp top` of a real cluster: one picture as text, and a live one at a pseudo-terminal. The web
//! page has the same source, so its verdict is checked here too.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use mcomp_client::meta::AllocationSpec;
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::gateway::Gateway;
use crate::harness::{
    Cluster, Setup, TIMEOUT, freeze, mcomp, send_signal, wait_for_exit, wait_until,
};

#[test]
fn a_pipe_gets_one_picture() {
    let cluster = Setup::new(1, "1MiB")
        .with("[snapshot]\nhold_max = \"2s\"")
        .start();
    cluster.ok(&["alloc", "256KiB", "--name", "grid"]);
    cluster.ok(&["alloc", "256KiB"]);
    cluster.ok(&["snapshot", "create"]);
    let session = cluster
        .client()
        .session_with_ttl(TIMEOUT)
        .expect("a session");
    let _lock = session.lock("nightly", TIMEOUT).expect("a lock");
    let _mapping = session.cluster().map("grid").expect("a mapping");
    wait_until("the picture has everything", || {
        let text = String::from_utf8(cluster.ok(&["top"])).expect("text");
        eprintln!("{text}");
        let parts = [
            "OK  ",
            "512.00 KiB of 1 MiB",
            "serving, leader",
            "mapped on",
            "▒▒░░",
            "░░··",
            "nightly",
            "full",
        ];
        parts.iter().all(|part| text.contains(part))
    });
}

#[test]
fn a_terminal_follows_the_cluster_and_is_restored() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let terminal = File::from(openpt(flags).expect("a pseudo-terminal"));
    grantpt(&terminal)
        .and_then(|()| unlockpt(&terminal))
        .expect("it is ours");
    tcsetwinsize(
        &terminal,
        Winsize {
            ws_row: 24,
            ws_col: 80,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )
    .expect("a size");
    rustix::io::ioctl_fionbio(&terminal, true).expect("an option");
    let other_end = || ioctl_tiocgptpeer(&terminal, flags).expect("its other end");
    // After a panic, it ends with its terminal.
    let mut top = cluster
        .command(&["top"])
        .process_group(0)
        .stdin(other_end())
        .stdout(other_end())
        .spawn()
        .expect("mcomp starts");
    let mut output = Vec::new();
    let mut has_printed = |text: &str| {
        // The error only marks the end of the present output.
        let _ = (&terminal).read_to_end(&mut output);
        String::from_utf8_lossy(&output).contains(text)
    };
    let has_echo = || {
        tcgetattr(&terminal)
            .expect("modes")
            .local_modes
            .contains(LocalModes::ECHO)
    };
    let client = cluster.client();
    wait_until("writes are shown", || {
        client.write_at(0, &[1; 8192]).is_ok() && has_printed("███")
    });
    assert!(!has_echo());
    (&terminal).write_all(b"\x1a").expect("Ctrl-Z");
    let is_stopped = || {
        fs::read_to_string(format!("/proc/{}/stat", top.id()))
            .expect("a state")
            .contains(") T ")
    };
    wait_until("it stops with a restored terminal", || {
        has_printed("\x1b[?1049l") && is_stopped() && has_echo()
    });
    send_signal(top.id(), Signal::CONT);
    cluster.kill_server(0);
    wait_until("the memory is crossed out", || has_printed("╳╳╳"));
    (&terminal)
        .write_all(b"j\x1b[300~\x1b[1;2Mkq")
        .expect("keys");
    wait_until("the former screen is back", || {
        has_printed("\x1b[?1049l") && has_echo()
    });
    assert_eq!(
        wait_for_exit(&mut top).and_then(|status| status.code()),
        Some(0)
    );
    assert!(has_echo());
}

/// Adds a server, and returns the path of a copy of mcomp.cfg from before.
fn add_server(cluster: &mut Cluster, setup: Setup) -> PathBuf {
    let (id, old_config) = (cluster.n, cluster.dir.path().join("old.cfg"));
    fs::copy(cluster.config_path(), &old_config).expect("mcomp.cfg is there");
    cluster.add_server_to_config(setup);
    cluster.start_server(id);
    cluster.ok(&["member", "add", &cluster.address(id)]);
    old_config
}

/// The stdout of a command with another mcomp.cfg.
fn stdout_with(config: &Path, args: &[&str]) -> String {
    let output = mcomp(args)
        .arg("--config")
        .arg(config)
        .output()
        .expect("mcomp runs");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn the_verdict_covers_a_server_that_the_config_lacks() {
    let setup = || Setup::new(3, "64KiB").with("[snapshot]\nevery = \"off\"");
    let mut cluster = setup().start_servers();
    let old_config = add_server(&mut cluster, setup());
    cluster.kill_server(3);
    wait_until("health has the added server", || {
        stdout_with(&old_config, &["health"]).contains("3, unreachable")
    });
    assert!(stdout_with(&old_config, &["health"]).starts_with("DOWN"));
    let picture = stdout_with(&old_config, &["top"]);
    assert!(
        picture.starts_with("DOWN  64 KiB of 256 KiB cannot be used now."),
        "{picture}"
    );
}

#[test]
fn the_page_follows_a_server_that_is_added_later() {
    let setup = || Setup::new(2, "64KiB").with("[snapshot]\nevery = \"off\"");
    let mut cluster = setup().start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let live = || gateway.get("/v1/live/0").json();
    wait_until("the page shows the first servers", || {
        live()["health"] == "OK"
    });

    let old_config = add_server(&mut cluster, setup());
    wait_until("the page shows the added server", || {
        live()["servers"][2]["state"] == "serving"
    });
    let spec = AllocationSpec {
        size: 8,
        name: Some("late".into()),
        avoid: vec![0, 1],
        ..AllocationSpec::default()
    };
    let client = cluster.client();
    let addr = client
        .session()
        .and_then(|session| session.allocate(spec))
        .expect("memory of server 2")
        .addr;
    client.write_at(addr, &[7]).expect("a write");
    let details = || gateway.get(&format!("/v1/allocations/{addr}")).json();
    wait_until("the page shows its bytes", || {
        live()["revision"] != 0 && details()["bytes"][0] == 7
    });
    let mapping = client.map("late").expect("a mapping");
    assert!(stdout_with(&old_config, &["map", "ls"]).contains("late"));
    drop(mapping);

    cluster.kill_server(2);
    wait_until("the page misses its memory", || {
        live()["summary"] == "64 KiB of 192 KiB cannot be used now."
    });
    assert_eq!(live()["health"], "DOWN");
    assert_eq!(gateway.get("/status").json()["n"], 3);
}

#[test]
fn a_silent_snapshot_process_is_a_problem_in_the_first_picture() {
    let cluster = Setup::new(1, "64KiB")
        .with("[snapshot]\nevery = \"1h\"")
        .start();
    freeze(cluster.snapshotter_pid(0));
    let picture = String::from_utf8(cluster.ok(&["top"])).expect("text");
    cluster.signal_snapshotter(0, Signal::CONT);
    assert!(
        picture.starts_with("DEGRADED") && picture.contains("snapshot process 0"),
        "{picture}"
    );
}
