//! Fuzz targets for the decoders of mcomp. `docs/internals/hardening.md` lists the exceptions.
//!
//! A [`Target`] accepts any bytes. It panics if a decoder panics, or if a documented property does
//! not hold. For example, decoding and encoding must return the same bytes if the encoding is
//! unique, and otherwise an equal value.
//!
//! The targets run in two ways:
//! - `cargo test -p mcomp-fuzz` runs each target with its seeds and with mutations of them.
//! - `scripts/stress/fuzz` runs them with libFuzzer (`libfuzzer/`, a separate workspace, because it needs
//!   a C++ compiler).
//!
//! Checksums would reject almost all mutations. Therefore the first byte of such inputs selects
//! whether the checksums are corrected first.
//!
//! To add a target, write the function and its seeds. Then list it in [`TARGETS`] and in
//! `tests/targets.rs`. An input that has found a bug becomes a seed.
//!
//! Leaves out sequences of requests to a running server; `tests/e2e/hardening/invalid_input.rs` has these.

// The tests are in `tests/`. With `--all-targets` this library would also be built for tests, and
// the parsers of the command need the rest of the command then.
#![cfg(not(test))]

pub mod arrays;
pub mod bodies;
pub mod bundles;
pub mod connection;
pub mod control;
pub mod frames;
pub mod gateway;
pub mod handshake;
pub mod key_tables;
pub mod metadata;
pub mod mutate;
pub mod node_daemon;
pub mod pagers;
pub mod raft;
pub mod replicas;
pub mod s3;
pub mod segment;
pub mod shell;
pub mod snapshots;
pub mod texts;

/// A named input that reaches deep into a decoder.
pub type Seed = (&'static str, Vec<u8>);

/// A target with its seeds.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name in the tests and for `scripts/stress/fuzz`.
    pub name: &'static str,
    /// Runs the target. Panics if a property does not hold.
    pub run: fn(&[u8]),
    /// Makes its seeds, which are always the same.
    pub seeds: fn() -> Vec<Seed>,
}

impl Target {
    /// Finds a target in [`TARGETS`].
    pub fn named(name: &str) -> Option<&'static Target> {
        TARGETS.iter().find(|target| target.name == name)
    }
}

macro_rules! targets {
    ($($module:ident :: $name:ident, $seeds:ident;)*) => {
        /// All targets.
        pub const TARGETS: &[Target] =
            &[$(Target { name: stringify!($name), run: $module::$name, seeds: $module::$seeds },)*];
    };
}

targets! {
    frames::header, header_seeds;
    frames::receive_buffer, receive_buffer_seeds;
    bodies::request, request_seeds;
    bodies::batch_reply, batch_reply_seeds;
    bodies::atomic_reply, atomic_reply_seeds;
    bodies::replica_read_reply, replica_read_reply_seeds;
    bodies::corrections, corrections_seeds;
    bodies::chunk, chunk_seeds;
    control::hello, hello_seeds;
    control::welcome, welcome_seeds;
    control::message, message_seeds;
    metadata::metadata_message, metadata_message_seeds;
    metadata::fence, fence_seeds;
    replicas::replica_message, replica_message_seeds;
    metadata::peer_message, peer_message_seeds;
    raft::raft_node, raft_node_seeds;
    metadata::metadata_entries, metadata_entries_seeds;
    metadata::metadata_state, metadata_state_seeds;
    metadata::metadata_wal, metadata_wal_seeds;
    pagers::pager_exchange, pager_exchange_seeds;
    connection::connection, connection_seeds;
    texts::config, config_seeds;
    texts::quantity, quantity_seeds;
    texts::endpoint, endpoint_seeds;
    texts::snapshot_name, snapshot_name_seeds;
    texts::secret, secret_seeds;
    snapshots::snapshot_file, snapshot_file_seeds;
    snapshots::snapshot_chain, snapshot_chain_seeds;
    segment::segment, segment_seeds;
    shell::shell_line, shell_line_seeds;
    gateway::gateway_head, gateway_head_seeds;
    gateway::gateway_range, gateway_range_seeds;
    gateway::gateway_register, gateway_register_seeds;
    snapshots::snapshot_read, snapshot_read_seeds;
    arrays::array_labels, array_labels_seeds;
    key_tables::key_table, key_table_seeds;
    bundles::bundle, bundle_seeds;
    node_daemon::node_daemon_line, node_daemon_line_seeds;
    s3::s3_reply, s3_reply_seeds;
    handshake::tls_handshake, tls_handshake_seeds;
    control::copy_part, copy_part_seeds;
}
