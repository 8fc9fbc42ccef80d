//! Keys, file owners and limits, against peers and local users that mean harm.

/// Text of clients drives no terminal, in any output.
mod foreign_text;

/// Greedy and forged peers do not affect other clients.
mod hostile;

/// Invalid bytes on a socket do not affect other clients.
mod invalid_input;

/// Limits on connections, times and buffers.
mod limits;

/// Replaced files keep their owners, and the files of other users are not trusted.
mod owners;

/// The command `mcomp secret`.
mod secret;

/// Only peers with a key are admitted, and the network can neither read nor change their traffic.
mod security;
