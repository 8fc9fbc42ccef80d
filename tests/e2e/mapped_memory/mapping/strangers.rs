//! Servers, pagers and mappings work while another user holds or floods the names of their sockets.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use mcomp_net::{Cancellation, own_user, socket_name};
use mcomp_test_support::stop::StopOnDrop;
use mcomp_test_support::stranger::{Grip, as_stranger, hold_name, try_connect};
use rustix::process::Signal;

use super::machines::start_pager;
use super::program::Program;
use super::report;
use crate::access::quiet::{THREADS, at_once};
use crate::harness::{Cluster, Setup, TIMEOUT, is_root_or_skip, wait_until};
use crate::monitoring::metrics::with_http;

/// A program that waits for a part of this timeout fails its test.
fn setup() -> Setup {
    Setup::new(1, "1MiB").with(
        "[mapping]\nlease = \"2min\"\n[client]\ntimeout = \"1h\"\n[limits]\nmax_connections = 50",
    )
}

/// Lines of a table in /proc, as their columns.
fn table(name: &str) -> Vec<Vec<String>> {
    let bytes = fs::read(format!("/proc/thread-self/net/{name}")).expect("a table");
    let columns = |line: &str| line.split_whitespace().map(str::to_owned).collect();
    String::from_utf8_lossy(&bytes)
        .lines()
        .skip(1)
        .map(columns)
        .collect()
}

/// Names and addresses on which a process listens, with the inodes of their sockets.
fn listeners(pid: u32) -> BTreeMap<String, String> {
    let unix = table("unix")
        .into_iter()
        .filter(|row| row.len() > 7 && row[3] == "00010000");
    let tcp = table("tcp").into_iter().filter(|row| row[3] == "0A");
    let all = unix
        .map(|row| (row[7].clone(), row[6].clone()))
        .chain(tcp.map(|row| (row[1].clone(), row[9].clone())));
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .expect("a process")
        .flatten();
    let links: Vec<_> = files
        .filter_map(|file| file.path().read_link().ok())
        .collect();
    all.filter(|(_, inode)| links.contains(&format!("socket:[{inode}]").into()))
        .collect()
}

/// Like [`listeners`]. One look may miss a line while other tests close their sockets.
fn await_listeners(pid: u32, count: usize) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    wait_until(&format!("process {pid} has {count} listeners"), || {
        found = listeners(pid);
        found.len() == count
    });
    found
}

/// Names of the Unix sockets of a server without HTTP.
fn server_names(cluster: &Cluster) -> Vec<String> {
    let listeners = await_listeners(cluster.server_pid(0), 3);
    listeners
        .keys()
        .filter_map(|name| name.strip_prefix('@'))
        .map(str::to_owned)
        .collect()
}

/// Names with which a pager of this cluster listens.
fn pager_names(cluster: &Cluster) -> Vec<String> {
    let is_of_pager = |name: &String| {
        name.starts_with("@mcomp.pager") && name.contains(&format!(".{}.", cluster.name))
    };
    let listening = table("unix")
        .into_iter()
        .filter(|row| row.len() > 7 && row[3] == "00010000");
    listening
        .map(|row| row[7].clone())
        .filter(is_of_pager)
        .map(|name| name[1..].to_owned())
        .collect()
}

/// Waits until a socket can be bound to `name`.
fn await_free(name: &str) {
    let is_bound = || {
        table("unix")
            .iter()
            .flatten()
            .any(|column| column.strip_prefix('@') == Some(name))
    };
    // One look may miss a line.
    wait_until("the name is free", || !is_bound() && !is_bound());
}

/// Starts a program that maps all memory, and adds 1 to its first word. It is `far` if it needs a
/// pager.
fn add_one(cluster: &Cluster, is_far: bool) -> Program {
    let mut program =
        Program::start(Program::command(cluster).envs(is_far.then_some(("MCOMP_PAGER", "far"))));
    for line in ["map-all", "add 0 1 1", "sync"] {
        program.ok(line);
    }
    program
}

fn reload(cluster: &Cluster, role: &str) {
    let count = || {
        cluster
            .log(role, 0)
            .matches("reloaded; applied: limits")
            .count()
    };
    let before = count();
    match role {
        "server" => cluster.signal_server(0, Signal::HUP),
        _ => cluster.signal_snapshotter(0, Signal::HUP),
    }
    wait_until("the process has reloaded", || count() > before);
}

fn change_limit(cluster: &Cluster) {
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(
        cluster.config_path(),
        text.replace("max_connections = 50", "max_connections = 51"),
    )
    .expect("mcomp.cfg");
}

#[test]
fn a_reload_keeps_all_sockets() {
    let mut cluster = with_http(setup());
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let mut program = add_one(&cluster, false);
    let sockets = || {
        (
            await_listeners(cluster.server_pid(0), 4),
            await_listeners(cluster.snapshotter_pid(0), 3),
        )
    };
    let before = sockets();
    change_limit(&cluster);
    for role in ["server", "snapshotter"] {
        reload(&cluster, role);
    }
    assert_eq!(sockets(), before);
    program.ok("fill 256 7");
    cluster.ok(&["snapshot", "create"]);
}

#[test]
fn many_threads_find_a_substitute_without_errors() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let names = server_names(&cluster);
    cluster.stop_server(0);
    for name in names.iter() {
        await_free(name);
    }
    let _held: Vec<_> = names
        .iter()
        .map(|name| hold_name(name, Grip::Silent))
        .collect();
    cluster.start_server(0);
    cluster.wait_until_serving();
    let connect = |id: usize| {
        // A client would hide a failure, because it continues with TCP.
        let (name, deadline) = (&names[id % names.len()], Instant::now() + TIMEOUT);
        socket_name::connect(
            name,
            |user| user == own_user(),
            deadline,
            &Cancellation::default(),
        )
        .expect(name);
        cluster.client().fetch_add(0, 1).expect("an addition");
    };
    for threads in THREADS {
        at_once(threads, connect);
    }
    assert_eq!(
        cluster.client().fetch_add(0, 0).expect("the counter"),
        THREADS.iter().sum::<usize>() as u64
    );
}

#[test]
fn a_server_and_its_mappings_outlive_the_loss_of_their_names() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    for grip in Grip::ALL {
        let mut cluster = setup().start_servers();
        let (mut old, names) = (add_one(&cluster, false), server_names(&cluster));
        cluster.stop_server(0);
        let held: Vec<_> = names.iter().map(|name| hold_name(name, grip)).collect();
        cluster.start_server(0);
        cluster.restart_server(0);
        old.ok("store 8192 1");
        let mut new = add_one(&cluster, false);
        assert_eq!(new.ask("load 0"), "2", "{grip:?}");
        let listed = report(&cluster, "ls");
        assert!(
            listed["mappings"]
                .as_array()
                .expect("a list")
                .iter()
                .all(|mapping| mapping["is_in_place"] == true)
        );
        let doctor = String::from_utf8(cluster.run(&["doctor"]).stdout).expect("text");
        assert!(
            doctor
                .lines()
                .any(|line| line.starts_with("warn") && line.contains("substitute")),
            "{doctor}"
        );

        drop(held);
        // A child that another test starts has copies of the sockets until it calls exec.
        for name in names.iter() {
            await_free(name);
        }
        change_limit(&cluster);
        reload(&cluster, "server");
        assert!(
            names.iter().all(|name| try_connect(name).is_some()),
            "the server has its names again"
        );
    }
}

#[test]
fn pagers_start_and_exclude_each_other_without_their_names() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let cluster = setup().start_servers();
    let mut first = add_one(&cluster, true);
    let mut job = None;
    wait_until("the job has a pager", || {
        job = pager_names(&cluster).pop();
        job.is_some()
    });
    first.ok("unmap");
    drop(first);
    let job = job.expect("a name");
    let service = job.rsplit_once('.').expect("the id of the job").0;
    let turn = format!(
        "mcomp.start.{}",
        job.splitn(3, '.').last().expect("the user and the name")
    );
    await_free(&job);
    let _held = [&job, service, &turn].map(|name| hold_name(name, Grip::Full));

    let mut programs = [(); 2].map(|()| add_one(&cluster, true));
    assert_eq!(programs[0].ask("load 0"), "3");
    let client = cluster.client();
    wait_until("both share a pager", || {
        client.admin().mappings(0).expect("a report").pagers.len() == 1
    });
    for program in programs.iter_mut() {
        program.ok("unmap");
    }
    let _service = start_pager(cluster.command(&["pager"]).env("MCOMP_PAGER", "far"));
    let second = cluster
        .command(&["pager"])
        .env("MCOMP_PAGER", "far")
        .output()
        .expect("a command");
    assert!(
        String::from_utf8_lossy(&second.stderr).contains("has a pager for cluster"),
        "{second:?}"
    );
}

#[test]
fn a_flood_of_connections_keeps_no_program_out() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let cluster = setup().start_servers();
    let (names, is_done) = (server_names(&cluster), AtomicBool::new(false));
    let flood = || {
        let mut kept = std::collections::VecDeque::new();
        while !is_done.load(Relaxed) {
            kept.extend(names.iter().filter_map(|name| try_connect(name)));
            kept.drain(..kept.len().saturating_sub(200));
        }
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| as_stranger(flood));
        for sum in 1..=3 {
            assert_eq!(add_one(&cluster, false).ask("load 0"), sum.to_string());
        }
    });
}
