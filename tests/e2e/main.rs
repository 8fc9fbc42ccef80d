//! The end-to-end tests: real processes, sockets and kills, in one test binary. `harness.rs`
//! explains how they work.

/// Clusters of real processes, and how to wait for them.
mod harness;

/// A client of the protocol whose messages may be invalid.
mod raw;

/// Snapshots are consistent cuts, also while processes are killed and frozen.
mod cut;

/// Replicated memory is linearizable while any minority of the servers is dead, frozen,
/// disconnected or empty.
mod replicas;

/// Servers without replicas move to other machines.
mod moves;

/// Ranges at and across the boundaries between servers, and beyond the end.
mod boundaries;

/// A file in the memory survives the loss of all servers, through a snapshot.
mod files;

/// The snapshots, logs and segments of each cluster version can still be opened.
mod formats;

/// The cluster version rises when all servers can run the next one, and other servers do not run.
mod versions;

/// Snapshots contain the allocations, and a restore brings them back.
mod snapshot_allocations;

/// A name in a snapshot has the bytes that it had at the cut, or is reported as missing.
mod snapshot_changes;

/// Copies that share a zone are reported.
mod zones;

/// A cluster from `init` and `join`, whose bundles are untrusted input.
mod join;

/// Calls through a name stay in its allocation.
mod handles;

/// Allocations on chosen servers, and in extents on several of them.
mod split;

/// A cluster without faults returns no error to 200 threads.
mod quiet;

/// Threads, sockets and disk writes do not grow with the number of servers.
mod links;

/// Random requests by one and by many threads, compared with a plain vector.
mod model;

/// Private copies of the memory that are exchanged at locks and barriers.
mod release_mode;

/// Accumulations are checked first, and each operand counts once.
mod accumulate;

/// A restart is a delay, and a failed call stays failed.
mod outages;

/// Concurrent writes never tear a block, and no add is lost.
mod torn_blocks;

/// No paused program and no snapshot gets a byte of another array, while memory is reused and
/// servers fail.
mod reused_memory;

/// Waiting for a word, barriers in memory, and `mcomp watch`.
mod wait;

/// Large reads are sent without a copy. They contain no torn block, and wait for cuts.
mod large_reads;

/// Lost memory and lost metadata are reported, and never served as zeros.
mod lost_memory;

/// Killed servers keep their data, and clients report only what is certain.
mod crash;

/// Memory through pointers is coherent between machines, also beside faults and snapshots.
mod mapping;

/// `mcomp run`: programs that know nothing of mcomp share memory, and outgrow their machine.
mod run;

/// Each command of a remedy runs as printed, also under `mcomp up` and systemd.
mod remedies;

/// Imports between crates, and the place of `unsafe` code.
mod layers;

/// Damaged snapshot files are rejected, and killed masters leave no unfinished snapshot.
mod damaged_snapshots;

/// A disk fault at every single call of the master.
mod disk_faults;

/// Errors for too little memory, with the numbers.
mod memory_shortage;

/// No name makes mcomp write outside of the snapshot folder.
mod snapshot_names;

/// Errors for a full or read-only disk.
mod disk_full;

/// Invalid bytes on a socket do not affect other clients.
mod invalid_input;

/// Greedy and forged peers do not affect other clients.
mod hostile;

/// Only peers with a key are admitted, and the network can neither read nor change their traffic.
mod security;

/// Forwarded ports, and addresses that other machines cannot reach.
mod addresses;

/// Replaced files keep their owners, and the files of other users are not trusted.
mod own_names;
mod owners;

/// The command `mcomp secret`.
mod secret;

/// Seeds and old files in place of the present mcomp.cfg.
mod seeds;

/// Signatures of snapshot files.
mod snapshot_signatures;

/// Limits on connections, times and buffers.
mod limits;

/// Large writes through a buffer that client and server share.
mod staging;

/// The documented examples that need a Rust build.
mod readme;

/// Exit codes, output and flags of all commands.
mod contract;

/// Ctrl-C and SIGTERM end every wait of every command.
mod interrupts;

/// Text of clients drives no terminal, in any output.
mod foreign_text;

/// `mcomp shell`: every operation, and every kind of invalid line.
mod shell;

/// Commands, the shell and the gateway stay in the allocation of a name, however slow they are.
mod slow_commands;

/// Servers are removed, and take nothing with them that a program needs.
mod removal;

/// `mcomp repl`, at a terminal and with a script.
mod repl;

/// `mcomp up` and `mcomp demo`: processes start and end together.
mod up;

/// `mcomp doctor` finds problems, and its fixes work.
mod doctor;

/// Metrics and health checks over HTTP.
mod metrics;

/// Problems that servers report, and rolling reboots that wait for `/readyz`.
mod health;

/// Signals, backups, reboots and key rotation, as the pages in docs/operate describe them.
mod operations;

/// The HTTP gateway.
mod gateway;

/// The web page, in a headless browser.
mod page;

/// `mcomp top`, with and without a terminal.
mod top;

/// Real failures: each is shown by the gateway, and fires its alert and no other.
mod failures;

/// `mcomp bench`.
mod bench;

/// Metadata: allocations, leases and locks survive the failure of servers.
mod metadata;
