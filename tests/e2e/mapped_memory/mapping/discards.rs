//! New memory is never fetched, and discarded stores are never sent.

use rustix::process::Signal;

use super::machines::Machines;
use super::{BLOCK, K, await_pager, read_word, setup};
use crate::harness::{Setup, freeze, send_signal};

#[test]
fn only_blocks_with_contents_count_as_traffic() {
    let machines = Machines::named(setup().start_servers());
    let [mut local, mut writer, mut reader] = [0, 1, 2].map(|machine| machines.program(machine));
    let mut keeper = machines.client(1);
    keeper.ok("map-read-only");
    for command in ["fill 512 1", "sync"] {
        writer.ok(command);
    }
    let traffic = keeper.ask("traffic");
    // A write-back may have sent blocks that were read ahead, before their store.
    let sent = traffic
        .strip_prefix("0 ")
        .and_then(|sent| sent.parse::<u64>().ok());
    assert!(
        sent.is_some_and(|sent| (512..1024).contains(&sent)),
        "{traffic}"
    );
    reader.ok("check 512 1");
    assert_eq!(reader.ask("traffic"), "512 0");
    assert_eq!(machines.program(2).ask("traffic"), "0 0", "a later mapping");

    // The only byte of a block is its last one, and a program in place has stored it.
    machines.cluster.client().fill(0, 2 * K, 0).expect("a fill");
    local.ok(&format!("store {} {}", 2 * K - 8, 1u64 << 56));
    assert_eq!(
        reader.ask(&format!("load {}", 2 * K - 8)),
        (1u64 << 56).to_string()
    );
    assert_eq!(reader.ask("load 0"), "0");
    assert_eq!(reader.ask("traffic"), "513 0");
    local.ok(&format!("discard 0 {}", 2 * K));
    assert_eq!(local.ask("traffic"), "0 0");
    assert_eq!(
        reader.ask(&format!("load {}", 2 * K - 8)),
        (1u64 << 56).to_string()
    );
}

#[test]
fn a_discard_drops_the_stores_of_all_programs_to_whole_blocks() {
    let machines = Machines::named(setup().start_servers());
    let (client, mut keeper, mut writer) = (
        machines.cluster.client(),
        machines.client(1),
        machines.program(1),
    );
    keeper.ok("map-read-only");
    // A write-back comes first if the machine is slow.
    let is_dropped = (1..=10).any(|round| {
        writer.ok(&format!("fill 512 {round}000"));
        writer.ok("sync");
        let before = keeper.ask("traffic");
        writer.ok("fill 512 7");
        keeper.ok(&format!("discard 1 {}", 2 * K - 1));
        let old = read_word(&client, K).expect("a read");
        client.fill(BLOCK, 2 * K - 2 * BLOCK, 0).expect("a fill");
        assert_eq!(
            [0, 1, 510, 511].map(|at| writer.ask(&format!("load {}", at * BLOCK))),
            ["7", "0", "0", "518"]
        );
        let sent = |traffic: &str| traffic.split(' ').nth(1).map(str::to_owned);
        old == round * 1000 + 256 && sent(&keeper.ask("traffic")) == sent(&before)
    });
    assert!(is_dropped);
    assert!(
        keeper
            .ask(&format!("discard 0 {}", 2 * K + 1))
            .contains("mapping")
    );
}

#[test]
fn a_discard_needs_no_server() {
    let mut machines = Machines::named(
        Setup::new(1, "1MiB")
            .with("[mapping]\nlease = \"1s\"")
            .start_servers(),
    );
    let (mut keeper, mut writer) = (machines.program(1), machines.program(1));
    for command in ["fill 256 1000", "sync", "fill 256 2000"] {
        writer.ok(command);
    }
    machines.cluster.kill_server(0);
    keeper.ok(&format!("discard 0 {}", 100 * BLOCK));
    // The pager has suspended access by the end of this call, and has saved the other blocks.
    writer.ok("unmap");
    keeper.ok(&format!("discard {} {}", 100 * BLOCK, 200 * BLOCK));
    let before = keeper.ask("traffic");
    machines.cluster.start_server(0);
    keeper.ok("check 200 256 2000");
    let sent = |traffic: &str| {
        traffic
            .split(' ')
            .nth(1)
            .and_then(|sent| sent.parse::<u64>().ok())
            .expect("a number")
    };
    assert!(sent(&keeper.ask("traffic")) <= sent(&before) + 56);
    let client = machines.cluster.client();
    client.read_vec(0, K).expect("no block is lost");
    client.fill(0, K, 0).expect("a fill");
    assert_eq!(keeper.ask(&format!("load {}", 150 * BLOCK)), "0");

    freeze(machines.pager(1).id());
    assert!(keeper.ask("traffic").contains("the pager does not reply"));
    await_pager(&machines.cluster, "has expired", |pager| pager.is_expired);
    send_signal(machines.pager(1).id(), Signal::CONT);
    assert_eq!(keeper.ask("load 0"), "0");
}

#[test]
fn many_threads_reuse_their_blocks() {
    let machines = Machines::named(setup().start_servers());
    machines.program(1).ok("reuse 42 12");
}
