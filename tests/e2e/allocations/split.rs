//! Allocations on chosen servers, and split ones: through the command, the shell and the gateway,
//! and through failures, snapshots and added servers.
//!
//! Each extent has a neighbour directly behind it. So an operation that treats the extents as
//! adjacent reaches foreign bytes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Error, Status};
use serde_json::{Value, json};

use crate::commands::shell::Shell;
use crate::gateway::Gateway;
use crate::harness::{Cluster, Setup, TIMEOUT, wait_for_exit, wait_until};

const BLOCK: u64 = 4096;
const K: u64 = 64 << 10;
/// Size of `grid`: two blocks on server 2, two on server 0, and the rest on server 1.
const SIZE: u64 = 6 * BLOCK - 100;
/// Offset of the second extent.
const BORDER: u64 = 2 * BLOCK;
/// Every byte of the neighbours.
const FOREIGN: u8 = 0xee;

fn setup() -> Setup {
    Setup::new(3, "64KiB").with("[snapshot]\nhold_max = \"5s\"")
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat()))
        .expect("--json prints one JSON value")
}

fn text_of(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.ok(args)).expect("text")
}

fn error_of(cluster: &Cluster, code: i32, args: &[&str]) -> String {
    String::from_utf8(cluster.exits(code, args).stderr).expect("text")
}

fn contents() -> Vec<u8> {
    (0..SIZE).map(|at| (at % 199) as u8).collect()
}

/// Allocates and writes `grid`, and a neighbour behind each of its extents.
fn add_grid(cluster: &Cluster) {
    assert_eq!(
        text_of(
            cluster,
            &[
                "alloc",
                &SIZE.to_string(),
                "--name",
                "grid",
                "--split=2,0,1"
            ]
        ),
        "grid\n"
    );
    for server in 0..3 {
        let name = format!("behind-{server}");
        let addr = text_of(
            cluster,
            &[
                "alloc",
                "16KiB",
                "--name",
                &name,
                "--server",
                &server.to_string(),
            ],
        );
        assert_eq!(addr, format!("{}\n", server * K + 2 * BLOCK));
        cluster.ok(&["fill", &name, "16KiB", &FOREIGN.to_string()]);
    }
    fs::write(cluster.dir.path().join("contents"), contents()).expect("a scratch file");
    cluster.ok(&["write", "grid", "--file", "contents"]);
}

fn assert_memory(cluster: &Cluster, grid: &[u8]) {
    assert!(cluster.ok(&["read", "grid"]) == grid, "the bytes of grid");
    for name in ["behind-0", "behind-1", "behind-2"] {
        assert!(
            cluster.ok(&["read", name]) == [FOREIGN; 16 << 10],
            "the bytes of {name}"
        );
    }
}

#[test]
fn lists_show_servers_and_extents_but_no_address() {
    let cluster = setup().start_servers();
    add_grid(&cluster);
    let extents = json!([
        {"server": 2, "addr": 2 * K, "size": 2 * BLOCK},
        {"server": 0, "addr": 0, "size": 2 * BLOCK},
        {"server": 1, "addr": K, "size": 2 * BLOCK - 100},
    ]);
    let facts = |reply: &Value| {
        json!([
            reply["addr"],
            reply["size"],
            reply["servers"],
            reply["extents"]
        ])
    };
    let expected = json!([null, SIZE, [0, 1, 2], extents]);
    let listed = json_of(&cluster, &["ls"]);
    assert_eq!(
        facts(&listed["allocations"][0]),
        json!([2 * BLOCK, 16 << 10, [0], []])
    );
    assert_eq!(facts(&listed["allocations"][2]), expected);
    assert_eq!(
        facts(&json_of(&cluster, &["stat", "100"])),
        expected,
        "an address in the second extent"
    );
    let table = text_of(&cluster, &["ls"]);
    assert!(
        table
            .lines()
            .any(|line| line.starts_with("split ") && line.contains(" 0,1,2 ")),
        "{table}"
    );
    assert_eq!(facts(&json_of(&cluster, &["free", "grid"])), expected);

    assert_eq!(
        text_of(&cluster, &["alloc", "4097", "--split"]),
        format!("0:4096,{K}:1\n"),
        "server 2 gets no block"
    );
    cluster.ok(&["free", "0"]);
    cluster.ok(&["alloc", "96KiB", "--split", "--name", "large"]);
    for name in ["behind-0", "behind-1", "behind-2"] {
        cluster.ok(&["free", name]);
    }
    let has_gap_on_both_sides = |line: &&str| line.contains("·░") && line.contains("░·");
    wait_until("top shows each extent", || {
        text_of(&cluster, &["top"])
            .lines()
            .filter(has_gap_on_both_sides)
            .count()
            == 3
    });
}

#[test]
fn timed_a_placement_that_cannot_be_met_allocates_nothing() {
    let mut cluster = setup().start_servers();
    add_grid(&cluster);
    cluster.ok(&["alloc", "32KiB", "--server", "1"]);
    let before = json_of(&cluster, &["stat"])["servers"].take();
    for (code, part, args) in [
        (
            73,
            "server 1 has no room",
            &["alloc", "48KiB", "--split=0,1,2"][..],
        ),
        (
            73,
            "server 1 has no room",
            &["alloc", "12KiB", "--server", "1"],
        ),
        (64, "no server 3", &["alloc", "8", "--server", "3"]),
        (64, "no server 3", &["alloc", "8", "--split=0,3"]),
        (64, "twice", &["alloc", "8KiB", "--split=0,0"]),
        (
            64,
            "--lease",
            &["alloc", "8KiB", "--split", "--lease", "1s"],
        ),
        (64, "size is fixed", &["realloc", "grid", "100"]),
    ] {
        let error = error_of(&cluster, code, args);
        assert!(error.contains(part), "{args:?}: {error}");
    }
    cluster.kill_server(2);
    // This waits for a leader.
    cluster.ok(&["ls"]);
    let error = error_of(&cluster, 69, &["alloc", "8KiB", "--split=0,2"]);
    assert!(error.contains("server 2"), "{error}");
    assert_eq!(json_of(&cluster, &["stat"])["servers"], before);
}

#[test]
fn commands_stay_inside_a_split_name() {
    let cluster = setup().start_servers();
    add_grid(&cluster);
    let (mut expected, border) = (contents(), BORDER as usize);
    let at = |offset: u64| format!("grid+{offset}");
    cluster.ok(&["compare", "grid", "contents"]);
    assert_eq!(
        json_of(&cluster, &["write", &at(BORDER - 2), "abcd"])["addr"],
        Value::Null
    );
    expected[border - 2..border + 2].copy_from_slice(b"abcd");
    assert_eq!(
        cluster.exits(1, &["compare", "grid", "contents"]).stdout,
        format!("{}\n", at(BORDER - 2)).as_bytes()
    );
    let dump = text_of(&cluster, &["read", &at(BORDER - 2), "4", "--format", "hex"]);
    assert!(dump.starts_with("00001ffe  61 62 63 64"), "{dump}");
    assert_eq!(
        json_of(&cluster, &["fill", &at(2 * BORDER - 5), "10", "7"])["addr"],
        Value::Null
    );
    expected[2 * border - 5..2 * border + 5].fill(7);
    assert_eq!(
        json_of(&cluster, &["copy", &at(4000), &at(5000), "13000"])["to"],
        Value::Null
    );
    expected.copy_within(4000..17_000, 5000);
    cluster.ok(&["swap", &at(BORDER), "1"]);
    expected[border..border + 8].copy_from_slice(&1u64.to_le_bytes());
    cluster.exits(64, &["write", &at(SIZE - 1), "ab"]);

    let mut shell = Shell::start(&cluster);
    shell.ok(json!({"op": "fill", "addr": at(BORDER + 8), "len": BORDER, "byte": 9}));
    expected[border + 8..2 * border + 8].fill(9);
    let checksum = shell.ok(json!({"op": "checksum", "addr": "grid"}));
    assert_eq!(checksum["crc32"], crc32fast::hash(&expected));
    shell.end();

    let gateway = Gateway::start(&cluster, &[]);
    for (offset, fields) in [(2 * BORDER - 1, ""), (SIZE - 2, "If-Match: *\r\n")] {
        assert_eq!(
            gateway
                .call("PUT", &format!("/v1/memory/{}", at(offset)), fields, b"xy")
                .status,
            204
        );
        expected[offset as usize..][..2].copy_from_slice(b"xy");
    }
    assert!(gateway.get("/v1/memory/grid").body == expected);
    assert_memory(&cluster, &expected);

    // Address 8 is in the second extent.
    fs::write(cluster.dir.path().join("script"), "r 8 rest\n").expect("a scratch file");
    let script = fs::File::open(cluster.dir.path().join("script")).expect("it was written");
    assert!(
        cluster
            .command(&["repl"])
            .stdin(script)
            .status()
            .expect("mcomp runs")
            .success()
    );
    assert!(
        fs::read(cluster.dir.path().join("rest")).expect("it was read") == expected[border + 8..]
    );

    let _mapping = cluster.client().map("grid").expect("a mapping");
    assert!(text_of(&cluster, &["map", "ls"]).contains(&format!("grid[{BORDER}:]")));
}

#[test]
fn watch_names_the_words_of_a_split_allocation() {
    let cluster = setup().start_servers();
    cluster.ok(&["alloc", "4100", "--name", "grid", "--split"]);
    let mut command = cluster.command(&["watch", "grid", "--count", "1"]);
    let mut watch = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp starts");
    let mut notes = BufReader::new(watch.stderr.take().expect("piped")).lines();
    assert!(
        notes
            .next()
            .expect("a note")
            .expect("text")
            .contains("at grid+0")
    );
    cluster.ok(&["fill", "grid+4096", "1", "5"]);
    assert!(
        wait_for_exit(&mut watch).is_some(),
        "the change is not seen"
    );
    assert_eq!(
        watch.wait_with_output().expect("it has ended").stdout,
        b"grid+4096: 0 -> 5\n"
    );
}

/// The next owner gets the same extents. Old handles fail on each server, and do not reach its
/// bytes.
fn reuse_extents(cluster: &Cluster) {
    let client = cluster.remote_client();
    let (old, session) = (
        client.open("grid").expect("a handle"),
        client.session().expect("a session"),
    );
    let extents = old.allocation().expect("it has one").extents.clone();
    session.free_named("grid").expect("it is freed");
    let parts = extents
        .iter()
        .map(|extent| ((extent.addr / K) as u32, extent.size))
        .collect();
    let spec = AllocationSpec {
        size: SIZE,
        name: Some("grid".into()),
        parts,
        ..AllocationSpec::default()
    };
    assert_eq!(
        session.allocate(spec).expect("there is room").extents,
        extents
    );
    for offset in [0, BORDER, SIZE - 1] {
        let written = old.write_at(offset, &[1]);
        let has_ended = matches!(
            written,
            Err(Error::Metadata {
                status: Status::NotFound,
                ..
            })
        );
        assert!(has_ended, "{offset}: {written:?}");
    }
    assert_memory(cluster, &[0; SIZE as usize]);
}

#[test]
fn each_server_zeroes_its_extent_and_rejects_old_handles() {
    let cluster = setup().start_servers();
    add_grid(&cluster);
    reuse_extents(&cluster);
}

#[test]
fn timed_replicas_zero_the_extent_of_a_server_that_is_down() {
    let mut cluster = setup().replicated(3).start_servers();
    cluster.wait_until_serving();
    add_grid(&cluster);
    cluster.kill_server(1);
    reuse_extents(&cluster);
    cluster.ok(&["write", "grid", "--file", "contents"]);
    cluster.start_server(1);
    cluster.wait_until_serving();
    assert_memory(&cluster, &contents());
}

/// Each allocation gets memory that another thread has just written.
#[test]
fn many_threads_get_zeroed_extents_without_errors() {
    let cluster = Setup::new(3, "256KiB").without_disk().start_servers();
    let client = cluster.client();
    let session = client.session_with_ttl(4 * TIMEOUT).expect("a session");
    let round = |first: u32| -> Result<(), Error> {
        let parts = vec![(first % 3, BLOCK), ((first + 1) % 3, 16)];
        let allocation = session.allocate(AllocationSpec {
            size: BLOCK + 16,
            parts,
            ..AllocationSpec::default()
        })?;
        let handle = client.open_allocation(&allocation)?;
        assert_eq!(handle.read_vec(BLOCK - 16, 32)?, [0; 32]);
        handle.fill(BLOCK - 16, 32, 1)?;
        session
            .free(allocation.addr, Some(allocation.generation))
            .map(drop)
    };
    std::thread::scope(|scope| {
        for thread in 0..24 {
            scope.spawn(move || {
                (thread..thread + 10)
                    .try_for_each(round)
                    .expect("there is no fault")
            });
        }
    });
    assert_eq!(client.space_report().expect("a report").allocated, 0);
}

#[test]
fn extents_outlast_restarts_added_servers_and_restores() {
    let mut cluster = setup().start();
    add_grid(&cluster);
    let path = text_of(&cluster, &["snapshot", "create"]);
    let path = path.trim();
    cluster.add_server_to_config(setup());
    cluster.start_server(3);
    cluster.ok(&["member", "add", &cluster.address(3)]);
    assert_eq!(
        json_of(&cluster, &["alloc", "16KiB", "--split"])["servers"],
        json!([0, 1, 2, 3])
    );
    assert_memory(&cluster, &contents());

    // With the second setup, the first extent spans two servers.
    for (n, k, servers) in [(1, "256KiB", json!([0])), (2, "132KiB", json!([0, 1]))] {
        cluster.reset(Setup::new(n, k));
        cluster.start_all_servers();
        cluster.ok(&["restore", path]);
        assert_memory(&cluster, &contents());
        assert_eq!(json_of(&cluster, &["stat", "grid"])["servers"], servers);
    }
    cluster.kill_server(0);
    cluster.start_server(0);
    assert_memory(&cluster, &contents());
    cluster.ok(&["free", "grid"]);
    assert_eq!(json_of(&cluster, &["stat"])["allocated"], 3 * (16 << 10));
}
