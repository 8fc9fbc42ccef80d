//! Encoding, decoding and validation for the parts of a snapshot file: its name, header, chunks,
//! list of poisoned blocks, footer and MAC. These modules do no I/O.

pub(super) mod batch;
pub(super) mod bytes;
pub(super) mod chunk;
pub(super) mod footer;
pub(super) mod header;
pub(super) mod mac;
pub(super) mod meta;
pub(super) mod name;
pub(super) mod order;
pub(super) mod pieces;
pub(super) mod poison;
