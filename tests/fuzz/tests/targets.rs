//! Runs every target with its seeds and with mutations of them. `MCOMP_TEST_SCALE` multiplies the
//! number of mutations, and `MCOMP_TEST_SEED` sets the random seed.

use std::collections::BTreeSet;

use mcomp_fuzz::{TARGETS, Target, mutate};
use mcomp_test_support::scale::scaled;

/// Number of mutations for each target, at the scale 1.
const MUTATIONS: u64 = 5_000;

macro_rules! exercises {
    ($($name:ident)*) => {
        $(#[test] fn $name() { exercise(stringify!($name)); })*

        #[test]
        fn every_target_is_exercised() {
            assert_eq!(names(), BTreeSet::from([$(stringify!($name).to_owned()),*]));
        }
    };
}

exercises! {
    header receive_buffer request batch_reply atomic_reply replica_read_reply corrections chunk hello welcome message metadata_message fence replica_message
    peer_message raft_node metadata_entries metadata_state connection config quantity endpoint snapshot_name secret snapshot_file snapshot_chain segment shell_line
    gateway_head gateway_range gateway_register metadata_wal pager_exchange
    snapshot_read array_labels key_table bundle node_daemon_line s3_reply tls_handshake copy_part
}

fn exercise(name: &str) {
    let target = Target::named(name).expect("a target of this name");
    let seeds: Vec<Vec<u8>> = (target.seeds)()
        .into_iter()
        .map(|(_, bytes)| bytes)
        .collect();
    for seed in seeds.iter() {
        run(target, seed);
    }
    let chosen = std::env::var("MCOMP_TEST_SEED")
        .ok()
        .map(|text| text.parse().expect("a number"));
    let seed = chosen.unwrap_or_else(|| fastrand::u64(..));
    eprintln!("repeat with MCOMP_TEST_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..scaled(MUTATIONS) {
        run(target, &mutate::mutation(&seeds, &mut rng));
    }
}

/// Runs a target, and prints the input if it panics.
fn run(target: &Target, input: &[u8]) {
    struct Shown<'a>(&'a str, &'a [u8]);
    impl Drop for Shown<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("{} panicked on b\"{}\"", self.0, self.1.escape_ascii());
            }
        }
    }
    let shown = Shown(target.name, input);
    (target.run)(input);
    drop(shown);
}

/// `scripts/stress/fuzz` writes each seed to a file with its name.
#[test]
fn the_seeds_of_a_target_have_different_names() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        let names: BTreeSet<&str> = seeds.iter().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), seeds.len(), "{}", target.name);
    }
}

fn names() -> BTreeSet<String> {
    TARGETS
        .iter()
        .map(|target| target.name.to_owned())
        .collect()
}
