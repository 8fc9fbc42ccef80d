//! The format of a snapshot file: its name, header, chunks, marks, footer and MAC, and how they are
//! encoded. These modules do no IO.

pub(super) mod bytes;
pub(super) mod chunk;
pub(super) mod chunker;
pub(super) mod footer;
pub(super) mod header;
pub(super) mod mac;
pub(super) mod meta;
pub(super) mod name;
pub(super) mod order;
pub(super) mod poison;
