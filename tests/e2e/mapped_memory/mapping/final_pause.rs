//! The snapshot that ends a cluster has every store, because none follows its cut.

use mcomp_snapshot::FinalPause;

use super::machines::Machines;
use super::{BLOCK, read_word, setup};
use crate::harness::wait_until;

#[test]
fn no_machine_stores_between_the_cut_and_the_end_of_a_final_pause() {
    let machines = Machines::named(setup().with("[snapshot]\nhold_max = \"1min\"").start());
    let cluster = &machines.cluster;
    let client = cluster.client();
    // The first program maps in place, and the second through a pager.
    let words = [0, 4 * BLOCK];
    let mut programs = [0, 1].map(|machine| machines.program(machine));
    for (program, word) in programs.iter_mut().zip(words) {
        program.tell(&format!("count {word}"));
    }
    let read = || words.map(|word| read_word(&client, word).expect("a read"));
    let await_counts_above = |old: [u64; 2]| {
        wait_until("both programs count", || {
            read().iter().zip(old).all(|(new, old)| *new > old)
        });
    };
    await_counts_above([0; 2]);
    let pause = FinalPause::begin(&cluster.config());
    pause.start().wait();
    cluster.ok(&["snapshot", "create"]);
    let saved = read();
    cluster.ok(&["snapshot", "create"]);
    assert_eq!(read(), saved);
    drop(pause);
    await_counts_above(saved);
}
