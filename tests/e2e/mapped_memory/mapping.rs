//! Programs on three machines map one memory. `client/tests/map.rs` has more tests for the server's
//! own machine.

/// Blocks of zeros, discarded blocks, and the bytes that they move.
mod discards;
/// Programs, pagers and servers are killed, stopped and cut off.
mod faults;
/// Stores wait while the cluster saves its last snapshot.
mod final_pause;
/// Pagers that break the rules.
mod hostile;
/// Pagers of jobs, their ends, and the service.
mod jobs;
/// Kernels with large pages, or without write protection.
mod kernels;
pub(crate) mod machines;
/// The memory moves to another machine.
mod moves;
/// Servers and pagers are away for longer than a lease, and return.
mod outages;
/// Programs without userfaultfd.
mod plain;
/// One process with many mappings, and its end.
mod processes;
mod program;
/// Expired pagers in `health`, `map ls` and the metrics.
mod reports;
/// Servers come, move and go under all kinds of programs.
mod resizing;
/// Snapshots beside stores on all machines.
mod snapshots;
/// A computation through random outages, and the death of a machine.
mod stencil;
/// Names of sockets that another user takes or floods.
mod strangers;
/// The question whether a mapping still exists.
mod tags;

use std::collections::BTreeSet;

use mcomp_client::{AccumulateOp, Cluster as Client, ElementType, Pattern};
use mcomp_net::auth::Keyring;
use mcomp_wire::mapping::PagerReport;
use serde_json::{Value, json};

use crate::harness::{
    Cluster, MCOMP, Setup, copy_program, is_root_or_skip, scaled, wait_until, with_prefix,
};
use machines::Machines;
use program::Program;

const BLOCK: u64 = 4096;
const K: u64 = 1 << 20;

/// Two servers, with a lease and timeouts that a loaded machine does not reach.
fn setup() -> Setup {
    Setup::new(2, "1MiB").with("[mapping]\nlease = \"2min\"\n[client]\ntimeout = \"30s\"")
}

fn read_word(client: &Client, addr: u64) -> Result<u64, mcomp_client::Error> {
    client
        .read_vec(addr, 8)
        .map(|bytes| u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
}

/// Waits until server 0 has such a pager.
fn await_pager(cluster: &Cluster, what: &str, is_meant: impl Fn(&PagerReport) -> bool) {
    let client = cluster.client();
    wait_until(&format!("a pager {what}"), || {
        client
            .admin()
            .mappings(0)
            .is_ok_and(|report| report.pagers.iter().any(&is_meant))
    });
}

/// Lets a program run a command that stores without end, so that no write-back makes its block a
/// copy. Returns after its first store. The other pagers of server 0 have none.
fn keep_storing(cluster: &Cluster, program: &mut Program, command: &str) {
    let client = cluster.client();
    let has_store = || {
        client.admin().mappings(0).is_ok_and(|report| {
            report
                .pagers
                .iter()
                .any(|pager| pager.oldest_store_ms.is_some())
        })
    };
    program.ok("sync");
    wait_until("no pager reports an earlier store", || !has_store());
    program.tell(command);
    wait_until("a pager has a store", has_store);
}

fn report(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_slice(&cluster.ok(&["map", command, "--json"])).expect("JSON")
}

#[test]
fn all_machines_see_one_memory() {
    program::run_if_program();
    let check = |machines: Machines| {
        let mut programs = Vec::from([0, 1, 1, 2].map(|machine| machines.program(machine)));
        programs.push(machines.client(0));
        for (value, writer) in (1..).zip([1, 0, 3, 2, 4, 3]) {
            programs[writer].ok(&format!("fill 512 {value}000"));
            for program in programs.iter_mut() {
                program.ok(&format!("check 512 {value}000"));
            }
        }
        // Large reads have a path of their own.
        programs[1].ok("fill 512 7");
        let memory = machines
            .cluster
            .remote_client()
            .read_vec(0, 2 * K)
            .expect("a read");
        for (value, block) in (7u64..).zip(memory.chunks(BLOCK as usize)) {
            assert_eq!(block[..8], value.to_le_bytes());
        }
    };
    Machines::both_ways(setup(), check);
    let encrypted = setup()
        .with("unix = false")
        .secret(&Keyring::random().expect("keys"));
    check(Machines::named(encrypted.start_servers()));
}

/// Each accumulation covers whole blocks, and still needs their newest bytes.
#[test]
fn accumulations_see_the_stores_of_all_machines() {
    let machines = Machines::named(setup().start_servers());
    let (client, ones) = (
        machines.cluster.client(),
        1u64.to_le_bytes().repeat(4 * BLOCK as usize / 8),
    );
    let mut programs = [0, 1].map(|machine| machines.program(machine));
    for (value, writer) in [(1000, 0), (2000, 1), (3000, 0)] {
        programs[writer].ok(&format!("fill 4 {value}"));
        client
            .accumulate_strided(
                AccumulateOp::Add,
                ElementType::U64,
                &[0],
                &Pattern::new(4 * BLOCK, &[]).expect("a run"),
                ones[..].into(),
            )
            .expect("an accumulation");
        for program in programs.iter_mut() {
            program.ok(&format!("check 4 {}", value + 1));
        }
    }
}

/// The write changes the last word of each block. Its span covers whole blocks, whose first words
/// it must still keep.
#[test]
fn strided_writes_keep_the_stores_of_all_machines_in_their_gaps() {
    let machines = Machines::named(setup().start_servers());
    let client = machines.cluster.client();
    let ends = mcomp_client::Pattern::new(8, &[(4, BLOCK)]).expect("a pattern");
    let mut programs = [0, 1].map(|machine| machines.program(machine));
    for (value, writer) in [(1000u64, 0), (2000, 1)] {
        programs[writer].ok(&format!("fill 4 {value}"));
        client
            .write_strided(&[BLOCK - 8], &ends, [7; 32][..].into())
            .expect("a write");
        for program in programs.iter_mut() {
            program.ok(&format!("check 4 {value}"));
        }
    }
}

#[test]
fn atomic_adds_of_all_machines_are_exact() {
    Machines::both_ways(setup(), |machines| {
        let mut programs =
            Vec::from([0, 0, 1, 1, 1, 2, 2, 2].map(|machine| machines.program(machine)));
        let mut client = machines.client(1);
        // The second time with 200 threads.
        for command in ["add 0 100000 1", "add 0 4000 25"] {
            client.tell("add 0 25 8");
            for program in programs.iter_mut() {
                program.tell(command);
            }
            for program in programs.iter_mut().chain([&mut client]) {
                assert_eq!(program.reply(), "ok");
            }
        }
        assert_eq!(client.ask("load 0"), "1600400");
    });
}

#[test]
fn litmus_tests_show_only_what_one_processor_allows() {
    // The steps of each party, and the results of all loads that must not occur.
    const TESTS: [(&str, &[&str], &str); 4] = [
        (
            "store buffering",
            &["store-x fence load-y", "store-y fence load-x"],
            "00",
        ),
        (
            "message passing",
            &["store-x store-y", "load-y load-x"],
            "10",
        ),
        (
            "load buffering",
            &["load-x store-y", "load-y store-x"],
            "11",
        ),
        (
            "independent reads",
            &["store-x", "store-y", "load-x load-y", "load-y load-x"],
            "1010",
        ),
    ];
    let rounds = scaled(100);
    Machines::both_ways(setup(), |machines| {
        let mut barriers = (0..).step_by(2 * BLOCK as usize);
        // The machine of each party; r uses requests.
        for placement in ["0000", "0110", "1212", "1r2r", "r10r"] {
            let start = |place: char| {
                place
                    .to_digit(10)
                    .map_or_else(|| machines.client(0), |at| machines.program(at as usize))
            };
            let mut programs: Vec<Program> = placement.chars().map(start).collect();
            for (name, parties, forbidden) in TESTS {
                let (barrier, count): (u64, _) = (barriers.next().expect("no end"), parties.len());
                for (program, steps) in programs.iter_mut().zip(parties) {
                    program.tell(&format!("litmus {barrier} {rounds} {count} {steps}"));
                }
                let mut outcomes = vec![String::new(); rounds as usize];
                for program in &mut programs[..count] {
                    for (all, own) in outcomes.iter_mut().zip(program.reply().split(',')) {
                        *all += own;
                    }
                }
                let outcomes = BTreeSet::from_iter(outcomes);
                println!("{name} on {placement}: {outcomes:?}");
                assert!(
                    outcomes
                        .iter()
                        .all(|outcome| outcome.len() == forbidden.len() && outcome != forbidden)
                );
            }
        }
    });
}

#[test]
fn a_mapping_may_be_larger_than_the_cache() {
    use std::os::unix::fs::MetadataExt;
    let setup = Setup::new(1, "32MiB").with("[mapping]\nlease = \"2min\"\ncache = \"4MiB\"");
    let mut machines = Machines::named(setup.start_servers());
    let mut program = machines.program(1);
    program.ok("fill 8192 1");
    program.ok("check 8192 1");
    let files = std::fs::read_dir(format!("/proc/{}/fd", machines.pager(1).id()))
        .expect("descriptors")
        .flatten();
    let is_cache = |path: &std::path::PathBuf| {
        path.read_link()
            .is_ok_and(|to| to.to_string_lossy().contains("mcomp-cache"))
    };
    let cache = files
        .map(|file| file.path())
        .find(is_cache)
        .expect("a cache");
    assert!(cache.metadata().expect("its size").blocks() * 512 <= 6 << 20);
    let faults = report(&machines.cluster, "ls")["mappings"][0]["faults"]
        .as_u64()
        .expect("a number");
    assert!(
        faults < 1000,
        "{faults} faults: the pager does not read ahead"
    );
}

#[test]
fn commands_list_mappings_and_false_sharing() {
    let machines = Machines::named(setup().start_servers());
    let cluster = &machines.cluster;
    cluster.ok(&["alloc", "64KiB", "--name", "grid"]);
    let mut programs = [1, 2].map(|machine| machines.client(machine));
    for program in programs.iter_mut() {
        program.ok("map grid");
    }
    for _ in 0..3 {
        programs[0].ok("store 8 1");
        programs[1].ok("store 2048 1");
    }
    let listed = &report(cluster, "ls")["mappings"][1];
    let fields = ["place", "machine", "pid", "len"].map(|field| &listed[field]);
    assert_eq!(
        json!(fields),
        json!(["grid", "machine-2", programs[1].pid(), 65536])
    );
    let top = cluster.run(&["map", "top"]);
    let words: Vec<&str> = str::from_utf8(&top.stdout)
        .expect("text")
        .split_whitespace()
        .collect();
    assert!(
        words.ends_with(&["true", "machine-1", "grid[8:]", "machine-2", "grid[2048:]"]),
        "{top:?}"
    );
    assert!(
        String::from_utf8_lossy(&top.stderr).contains("`map_copy`"),
        "{top:?}"
    );
    for program in programs.iter_mut() {
        program.ok("unmap");
    }
    wait_until("no mapping is listed", || {
        report(cluster, "ls")["mappings"] == json!([])
    });
}

#[test]
fn the_userfault_level_follows_the_rights() {
    if !is_root_or_skip("only root has rights to take away") {
        return;
    }
    let machines = Machines::named(setup().start_servers());
    machines.cluster.ok(&["write", "0", "not zero"]);
    let no_capability = ["setpriv", "--bounding-set=-sys_ptrace"];
    let no_device = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        "mount --bind /dev/null /dev/userfaultfd; exec \"$@\"",
        "sh",
    ];
    let for_all =
        std::fs::read("/proc/sys/vm/unprivileged_userfaultfd").is_ok_and(|text| text == b"1\n");
    let has_device = std::path::Path::new("/dev/userfaultfd").exists();
    let neither = [&no_device[..], &no_capability].concat();
    for (prefix, is_full) in [
        (&no_device[..], true),
        (&no_capability, has_device || for_all),
        (&neither, for_all),
    ] {
        for machine in [0, 1] {
            let command = machines.on(machine, Program::command(&machines.cluster));
            let mut program = Program::start(&mut with_prefix(prefix, command));
            program.ok("map-all");
            assert_eq!(
                program.ask("userfault"),
                if is_full { "Full" } else { "UserCode" },
                "{prefix:?}"
            );
            assert_eq!(
                program.ask("futex 0") == "ok",
                is_full,
                "a system call is the first to access a page"
            );
            program.ok("store 8 1");
            assert_eq!(
                program.ask("pin 500000 8"),
                "pinned",
                "a pin makes system calls work at any userfault level"
            );
        }
        let doctor = with_prefix(prefix, machines.cluster.command(&["doctor"]))
            .output()
            .expect("doctor");
        assert_eq!(
            String::from_utf8_lossy(&doctor.stdout).contains("/dev/userfaultfd"),
            !is_full,
            "{doctor:?}"
        );
    }
}

#[test]
fn only_listed_users_map_in_place() {
    use std::os::unix::fs::PermissionsExt;
    if !is_root_or_skip("only root can become another user") {
        return;
    }
    let mut cluster = Setup::new(1, "1MiB")
        .secret(&mcomp_net::auth::Keyring::random().expect("random numbers"))
        .with("[mapping]\nusers = \"65533\"")
        .start_servers();
    cluster.wait_until_serving();
    // Other users may not read the original programs.
    let (folder, test) = (
        cluster.dir.path().to_owned(),
        std::env::current_exe().expect("the test binary"),
    );
    std::fs::set_permissions(&folder, PermissionsExt::from_mode(0o711)).expect("our own folder");
    copy_program(&test, &folder.join("test"));
    copy_program(MCOMP.as_ref(), &folder.join("mcomp"));
    let text = std::fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let start = |user: u32, text: &str| {
        let key = cluster.give_client_key_to(user);
        let config = folder.join(format!("{user}.cfg"));
        let text = text.replace("mcomp.secret", key.to_str().expect("a path"));
        std::fs::write(&config, text).expect("a file");
        let script = format!(
            "shift && exec setpriv --reuid {user} '{}/test' \"$@\"",
            folder.display()
        );
        let mut command = Program::command(&cluster);
        command
            .env("MCOMP_PROGRAM", folder.join("mcomp"))
            .env(program::CONFIG, config);
        Program::start(with_prefix(&["sh", "-c", &script, "sh"], command).current_dir(&folder))
    };
    let mut programs = [65533, 65534].map(|user| start(user, &text));
    for program in programs.iter_mut() {
        for line in ["map-all", "add 0 1000 8"] {
            program.ok(line);
        }
    }
    let listed = report(&cluster, "ls");
    let is_in_place = |program: &Program| {
        let mut mappings = listed["mappings"].as_array().expect("a list").iter();
        mappings
            .find(|mapping| mapping["pid"] == program.pid())
            .expect("its mapping")["is_in_place"]
            == true
    };
    assert_eq!(programs.each_ref().map(is_in_place), [true, false]);
    assert!(
        start(65534, &text.replace("\"65533\"", "\"65534\""))
            .ask("map-all")
            .contains("mapping.users"),
        "the server decides"
    );
    // Otherwise its pager would outlive the test, with stores for the server.
    programs[1].ok("unmap");
    cluster.kill_server(0);
    cluster.start_server(0);
    assert_eq!(programs[0].ask("load 0"), "16000");
}

#[test]
fn timed_pinned_pages_stay_for_a_limited_time() {
    let machines = Machines::named(setup().start_servers());
    for machine in [0, 1] {
        let (mut program, mut other) = (machines.program(machine), machines.program(2));
        // On both servers.
        let (at, pin) = (K - BLOCK, format!("pin {} 8192", K - BLOCK));
        other.ok(&format!("store {at} 1"));
        assert_eq!(program.ask(&pin), "pinned");
        assert_eq!(other.ask(&format!("load {at}")), "1");
        assert!(
            program.ask("end").contains("expired"),
            "the load has waited for the end of the pin"
        );
        assert_eq!(program.ask(&pin), "pinned");
        other.tell(&format!("load {at}"));
        program.ok("store");
        assert_eq!(other.reply(), "7");
        program.ok("pin-often 200");
    }
}

#[test]
fn the_examples_compute_on_three_machines() {
    use crate::repository::readme::{example, has_examples, output};
    if !has_examples() {
        return;
    }
    let machines = Machines::named(setup().start_servers());
    let worker = |at, name, args: &[&str]| machines.on(at, example(&machines.cluster, name, args));
    let primes = output((0..3).map(|at| worker(at, "sieve", &[]))).concat();
    assert_eq!(
        BTreeSet::from_iter(primes.lines()),
        BTreeSet::from(["78498 prime numbers below 1000000"])
    );
    let product = output((0..3).map(|at| worker(at, "matrix", &[&at.to_string(), "3"]))).concat();
    assert_eq!(
        product,
        format!(
            "sum of the product: {}\n",
            192 * (0..192).sum::<u64>().pow(2)
        )
    );
}

#[test]
fn replicated_memory_is_rejected_with_the_remedy() {
    let cluster = Setup::new(3, "1MiB").replicated(3).prepare();
    let error = cluster
        .client()
        .map_range(0, BLOCK)
        .expect_err("a rejection");
    assert!(error.to_string().contains("`map_copy`"), "{error}");
}
