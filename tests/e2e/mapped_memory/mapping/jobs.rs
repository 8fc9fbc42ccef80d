//! Each job has a pager of its own, which its programs do not notice. The end of one job harms no
//! other job.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use mcomp_net::auth::Keyring;
use mcomp_net::own_user;
use rustix::process::{Pid, Signal, kill_process};
use uuid::Uuid;

use super::machines::{Machines, start_pager};
use super::program::{CONFIG, Program};
use super::{K, report, setup};
use crate::harness::{
    Cluster, Job, MCOMP, Process, Setup, TIMEOUT, copy_program, lines_of, send_signal, skip,
    wait_at_most, wait_for_exit, wait_until, with_prefix,
};

/// Time within which only a pager can have ended a session. It expires later, even just before a
/// heartbeat.
const BEFORE_EXPIRY: Duration = Duration::from_secs(6);
/// A lease and a timeout that a loaded machine does not reach.
const PATIENT: &str = "[mapping]\nlease = \"2min\"\n[client]\ntimeout = \"2min\"";

fn start_in(job: &Job, command: Command) -> Program {
    Program::start(&mut job.around(command))
}

fn serving(setup: Setup) -> Cluster {
    let cluster = setup.start_servers();
    cluster.wait_until_serving();
    cluster
}

/// A program of another machine, which has no service.
fn remote(cluster: &Cluster) -> Command {
    let mut command = Program::command(cluster);
    command.env("MCOMP_PAGER", "far");
    command
}

fn count_pagers(cluster: &Cluster) -> usize {
    let sockets = fs::read_to_string("/proc/thread-self/net/unix").expect("the sockets");
    let name = format!(".{}.", cluster.name);
    let is_of_pager = |line: &&str| line.contains("@mcomp.pager") && line.contains(&name);
    // Each connection has the name too. These flags mark a listener.
    sockets
        .lines()
        .filter(is_of_pager)
        .filter(|line| line.contains(" 00010000 "))
        .count()
}

fn await_end_of_pagers(cluster: &Cluster) {
    wait_until("the pagers have ended", || count_pagers(cluster) == 0);
}

fn sessions(cluster: &Cluster) -> Vec<Uuid> {
    cluster
        .client()
        .admin()
        .sessions()
        .expect("the sessions")
        .iter()
        .map(|session| session.id)
        .collect()
}

/// Creates a shell script in the folder of the cluster.
fn script(cluster: &Cluster, name: &str, lines: &str) -> PathBuf {
    let (draft, path) = (
        cluster.dir.path().join("draft"),
        cluster.dir.path().join(name),
    );
    fs::write(&draft, format!("#!/bin/sh\n{lines}\n")).expect("a file");
    copy_program(&draft, &path);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).expect("a mode");
    path
}

fn log_of_pagers(cluster: &Cluster) -> PathBuf {
    cluster
        .dir
        .path()
        .join(format!("mcomp-pager.{}.log", own_user()))
}

#[test]
fn workers_share_a_pager_that_is_no_child_and_ends() {
    let cluster = serving(setup().secret(&Keyring::random().expect("keys")));
    script(
        &cluster,
        "counted",
        &format!("echo $$ >> starts && exec {MCOMP} \"$@\""),
    );
    let mut command = remote(&cluster);
    command
        .current_dir(cluster.dir.path())
        .env(CONFIG, "mcomp.cfg")
        .env("MCOMP_PROGRAM", "./counted");
    let mut programs = [(); 8].map(|()| Program::start(&mut command));
    for program in programs.iter_mut() {
        program.ok("watch-children");
    }
    for program in programs.iter_mut() {
        program.tell("map-all\nadd 0 10 1");
    }
    for program in &mut programs {
        assert_eq!([program.reply(), program.reply()], ["ok", "ok"]);
        assert_eq!(program.ask("children"), "no SIGCHLD, []");
    }
    let starts = fs::read_to_string(cluster.dir.path().join("starts")).expect("a start");
    // On a loaded machine, a pager may end before its first program connects.
    assert!(starts.lines().count() <= 3, "{starts}");
    let folders: Vec<_> = starts
        .lines()
        .flat_map(|pid| fs::read_link(format!("/proc/{pid}/cwd")))
        .collect();
    assert!(folders.contains(&"/".into()), "{folders:?}");
    assert_eq!(count_pagers(&cluster), 1);

    drop(programs);
    await_end_of_pagers(&cluster);
    assert_eq!(
        cluster
            .client()
            .fetch_add(0, 0)
            .expect("the stores of killed programs"),
        80
    );
    assert!(
        !log_of_pagers(&cluster).exists(),
        "{:?}",
        fs::read_to_string(log_of_pagers(&cluster))
    );
}

#[test]
fn a_pager_gives_its_reasons_to_the_program_or_its_log() {
    let cluster = serving(setup());
    let failures = [
        (PathBuf::from("/nowhere"), "/nowhere: it is missing"),
        (
            script(&cluster, "loud", "echo no luck >&2"),
            "loud: no luck",
        ),
        (
            script(&cluster, "killed", "kill -KILL $$"),
            "killed: it has ended without a message",
        ),
    ];
    for (pager, reason) in failures {
        let rejection = Program::start(remote(&cluster).env("MCOMP_PROGRAM", pager)).ask("map-all");
        assert!(
            rejection.contains(reason) && rejection.contains("MCOMP_PROGRAM"),
            "{rejection}"
        );
    }
    Program::start(remote(&cluster).env("MCOMP_LOG", "debug")).ok("map-all");
    await_end_of_pagers(&cluster);
    let log = fs::read_to_string(log_of_pagers(&cluster)).expect("a log");
    assert!(
        log.starts_with("pager ") && log.contains("connected"),
        "{log}"
    );
}

#[test]
fn a_job_ends_in_any_way_and_another_one_continues() {
    // The array has the address 0, so requests can use its offsets.
    let cluster = serving(Setup::new(1, "1MiB").with(PATIENT));
    cluster.ok(&["alloc", "1MiB", "--name", "grid"]);
    let Some(staying) = Job::new(&cluster, "staying", 1 << 30) else {
        return;
    };
    let (mut survivor, mut client) = (
        start_in(&staying, remote(&cluster)),
        Program::start(&mut remote(&cluster)),
    );
    for (round, end) in (1..).zip(["exit", "_exit", "SIGTERM", "SIGKILL"]) {
        let job = Job::new(&cluster, end, 1 << 30).expect("a further group");
        let mut program = start_in(&job, remote(&cluster));
        program.ok("map grid");
        survivor.ok("map grid");
        assert_eq!(job.processes().len(), 2, "a program and its pager");
        // The read-ahead of the other job then reaches these blocks.
        survivor.ok(&format!("fill 100 256 {round}000"));
        program.ok(&format!("fill 0 100 {round}000"));
        match end {
            "SIGTERM" => job.signal(Signal::TERM),
            "SIGKILL" => job.signal(Signal::KILL),
            call => program.tell(call),
        }
        wait_until("the job has ended", || job.processes().is_empty());
        survivor.ok(&format!("check 100 256 {round}000"));
        if end != "SIGKILL" {
            client.ok(&format!("check 0 100 {round}000"));
        }
        survivor.ok("fill 100 256 7");
        survivor.ok("sync");
    }
}

#[test]
fn the_service_saves_the_stores_of_a_killed_job() {
    let machines = Machines::named(setup().start_servers());
    let Some(job) = Job::new(&machines.cluster, "killed", 1 << 30) else {
        return;
    };
    let mut program = start_in(&job, machines.on(1, Program::command(&machines.cluster)));
    program.ok("map-all");
    program.ok("fill 512 5");
    assert_eq!(job.processes().len(), 1, "the job has no pager of its own");
    job.signal(Signal::KILL);
    wait_until("the job has ended", || job.processes().is_empty());
    machines.program(0).ok("check 512 5");
}

/// The old pager keeps running with its unsent store, and can't serve any of the new clusters.
#[test]
fn the_pager_of_a_dead_cluster_blocks_no_new_cluster() {
    let secret = || Keyring::random().expect("keys");
    let mut cluster = serving(Setup::new(1, "1MiB").secret(&secret()).with(PATIENT));
    let lines = format!("echo $$ >> starts && exec {MCOMP} \"$@\"");
    let counted = script(&cluster, "counted", &lines);
    let _pagers = KillOnDrop(cluster.dir.path().join("starts"));
    let map_first_word = |cluster: &Cluster| {
        let mut command = remote(cluster);
        command.current_dir(cluster.dir.path());
        let mut program = Program::start(command.env("MCOMP_PROGRAM", &counted));
        program.ok("map-range 0 4096");
        assert_eq!(program.ask("load 0"), "0");
        program
    };
    let mut old_programs = Vec::new();
    for (n, k) in [(1, "2MiB"), (1, "2MiB"), (2, "2MiB")] {
        let mut program = map_first_word(&cluster);
        program.ok("add 0 1 1");
        old_programs.push(program);
        cluster.reset(Setup::new(n, k).secret(&secret()).with(PATIENT));
        cluster.start_all_servers();
    }
    map_first_word(&cluster);
}

/// Kills the pagers whose process IDs are in a file. With unsent stores, they would outlive a test.
struct KillOnDrop(PathBuf);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        for pid in fs::read_to_string(&self.0).unwrap_or_default().lines() {
            // A pager might have exited, and another process might have its ID by now.
            let variables = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            let folder = self.0.parent().expect("a folder").to_string_lossy();
            if String::from_utf8_lossy(&variables).contains(&*folder) {
                let pid = Pid::from_raw(pid.parse().expect("a number")).expect("a process ID");
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

/// Restarts the cluster's only server at another address, which only the returned file lists.
fn restart_elsewhere(cluster: &mut Cluster) -> PathBuf {
    let [old, new] = [0, 1].map(|id| cluster.address(id).to_string());
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let moved = cluster.dir.path().join("moved.cfg");
    fs::write(&moved, text.replace(&old, &new)).expect("a file");
    cluster.stop_server(0);
    cluster.start_server_elsewhere(0, &moved, &[]);
    moved
}

/// The first program keeps its pager running, and that pager has no way to learn the new address.
#[test]
fn a_pager_with_an_outdated_address_blocks_no_program_with_the_new_one() {
    let mut cluster = serving(Setup::new(1, "1MiB"));
    let mut old_program = Program::start(&mut remote(&cluster));
    old_program.ok("map-range 0 4096");

    let moved = restart_elsewhere(&mut cluster);
    let mut program = Program::start(remote(&cluster).env(CONFIG, &moved));
    program.ok("map-range 0 4096");
    assert_eq!(program.ask("load 0"), "0");
}

#[test]
fn the_service_learns_a_new_address_from_its_programs() {
    for has_old_program in [false, true] {
        let mut cluster = serving(Setup::new(1, "1MiB"));
        let _service = start_pager(cluster.command(&["pager"]).env("MCOMP_PAGER", "far"));
        let mut old_program = Program::start(&mut remote(&cluster));
        if has_old_program {
            old_program.ok("map-range 0 4096");
            old_program.ok("add 0 1 1");
        }

        let moved = restart_elsewhere(&mut cluster);
        let mut command = remote(&cluster);
        command.env(CONFIG, &moved).env("MCOMP_PROGRAM", "/nowhere");
        let mut program = Program::start(&mut command);
        program.ok("map-range 0 4096");
        program.ok("add 0 1 1");
        program.ok("sync");
        let sum = 1 + u64::from(has_old_program);
        assert_eq!(program.ask("load 0"), sum.to_string());
    }
}

#[test]
fn the_service_waits_for_its_cluster_and_follows_a_replacement() {
    let mut cluster = Setup::new(1, "1MiB").prepare();
    let mut command = cluster.command(&["pager"]);
    command.env("MCOMP_PAGER", "far").stdout(Stdio::piped());
    let mut service = Process(command.spawn().expect("a pager"));
    let lines = lines_of(service.0.stdout.take().expect("a pipe"));
    for replacement in [None, Some("1MiB"), Some("2MiB")] {
        // A reset rewrites mcomp.cfg, and a starting service would exit if it found the file empty.
        if let Some(k) = replacement {
            cluster.reset(Setup::new(1, k));
        }
        cluster.start_all_servers();
        cluster.wait_until_serving();
        wait_until("the service is ready for the new cluster", || {
            let is_ready = lines.try_recv().is_ok();
            // SIGHUP makes the service check at once. It must have set up its handler, though.
            if !is_ready && count_pagers(&cluster) > 0 {
                send_signal(service.0.id(), Signal::HUP);
            }
            is_ready
        });
        let mut program = Program::start(remote(&cluster).env("MCOMP_PROGRAM", "/nowhere"));
        program.ok("map-range 0 4096");
        assert_eq!(program.ask("load 0"), "0");
        program.ok("unmap");
    }
}

#[test]
fn the_first_process_of_a_container_leaves_its_stores() {
    const CONTAINER: [&str; 4] = ["unshare", "--pid", "--fork", "--kill-child"];
    if !with_prefix(&CONTAINER, Command::new("true"))
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return skip("namespaces of process ids need root");
    }
    let cluster = serving(setup());
    cluster.ok(&["alloc", "1MiB", "--name", "grid"]);
    let mut outside = Program::start(&mut remote(&cluster));
    outside.ok("map grid");
    let before = sessions(&cluster);
    let mut inside = Program::start(&mut with_prefix(&CONTAINER, remote(&cluster)));
    inside.ok("map grid");
    inside.ok("fill 256 5");
    assert_eq!(count_pagers(&cluster), 2);
    inside.exit();
    // A request would get BUSY if the killed pager still had a block.
    let grid = cluster.client().open("grid").expect("a handle");
    assert_eq!(
        grid.fetch_add(K - 4096, 0).expect("the last store"),
        5 + 255
    );
    outside.ok("check 256 5");
    wait_at_most(BEFORE_EXPIRY, "its session is closed", || {
        sessions(&cluster) == before
    });
    drop(outside);
    await_end_of_pagers(&cluster);
}

#[test]
fn the_cache_fits_the_memory_limit_of_its_job() {
    let cluster = serving(Setup::new(1, "128MiB").with(PATIENT));
    let Some(job) = Job::new(&cluster, "small", 64 << 20) else {
        return;
    };
    let mut program = start_in(&job, remote(&cluster));
    program.ok("map-all");
    program.ok("fill 32768 1");
    program.ok("unmap");
    let mut in_place = Program::start(&mut Program::command(&cluster));
    in_place.ok("map-all");
    in_place.ok("check 32768 1");
}

#[test]
fn the_service_ends_after_its_programs_or_a_second_signal() {
    let cluster = serving(setup());
    let log = cluster.dir.path().join("service.log");
    for has_second_signal in [false, true] {
        let mut command = cluster.command(&["pager"]);
        command
            .env("MCOMP_PAGER", "far")
            .stdout(Stdio::piped())
            .stderr(File::create(&log).expect("a log"));
        let mut service = Process(command.spawn().expect("a pager"));
        lines_of(service.0.stdout.take().expect("a pipe"))
            .recv_timeout(TIMEOUT)
            .expect("the pager is ready");
        send_signal(service.0.id(), Signal::HUP);
        let mut program = Program::start(remote(&cluster).env("MCOMP_PROGRAM", "/nowhere"));
        program.ok("map-all");
        send_signal(service.0.id(), Signal::TERM);
        wait_until("it says why it runs", || {
            fs::read_to_string(&log).is_ok_and(|log| log.contains("a second signal"))
        });
        let value = 5 + u64::from(has_second_signal);
        program.ok(&format!("fill 512 {value}"));
        if has_second_signal {
            send_signal(service.0.id(), Signal::TERM);
        } else {
            program.tell("_exit");
        }
        assert!(wait_for_exit(&mut service.0).expect("it ends").success());
        Program::start(&mut Program::command(&cluster)).ok(&format!("check 512 {value}"));
    }
}

#[test]
fn the_session_of_a_process_is_closed_when_it_has_ended() {
    let machines = Machines::named(
        setup()
            .secret(&Keyring::random().expect("keys"))
            .start_servers(),
    );
    let cluster = &machines.cluster;
    // Each server gets one.
    for name in ["first", "second"].iter() {
        drop(cluster.ok(&["alloc", "1MiB", "--name", name]));
    }
    for machine in [0, 1] {
        for end in ["exit", "_exit", "SIGKILL"] {
            let mut program = machines.client(machine);
            program.ok("map-often first 1 1");
            let own = sessions(cluster);
            program.ok("map second");
            program.ok("unmap");
            wait_until("one mapping is left", || {
                report(cluster, "ls")["mappings"][1].is_null()
            });
            program.ok("map first");
            assert_eq!(sessions(cluster), own, "the process lives");
            match end {
                "SIGKILL" => send_signal(program.pid(), Signal::KILL),
                call => program.tell(call),
            }
            let what = format!("the session is closed after {end} on machine {machine}");
            wait_at_most(BEFORE_EXPIRY, &what, || sessions(cluster).is_empty());
        }
    }
}

#[test]
fn a_thousand_drops_wait_once_for_servers_that_are_down() {
    let cluster = serving(Setup::new(3, "1MiB").without_disk().with(PATIENT));
    for name in ["many", "kept"].iter() {
        drop(cluster.ok(&["alloc", "8KiB", "--name", name]));
    }
    let mut program = Program::start(&mut Program::command(&cluster));
    program.ok("map-often many 40 25");
    wait_until("all threads share one session", || {
        sessions(&cluster).len() == 1
    });
    program.ok("map kept");
    // The first end leaves a reference in the session, and the second one closes the session.
    for (name, unmap) in [("many", "unmap-others"), ("kept", "unmap")] {
        let home = cluster
            .client()
            .allocation_named(name)
            .expect("a query")
            .expect("it exists")
            .addr
            / K;
        let others = (0..3).filter(|id| u64::from(*id) != home);
        for id in others.clone() {
            cluster.freeze_server(id);
        }
        program.tell(unmap);
        assert_eq!(
            program.reply_within(TIMEOUT).as_deref(),
            Some("ok"),
            "{unmap}"
        );
        for id in others {
            cluster.signal_server(id, Signal::CONT);
        }
        wait_until("the references have ended", || {
            cluster.run(&["realloc", name, "8"]).status.success()
        });
    }
}
