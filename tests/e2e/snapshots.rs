//! Snapshots are consistent, and survive damaged files and failing disks.

/// Snapshots contain the allocations, and a restore brings them back.
mod allocations;

/// A name in a snapshot has the bytes that it had at the cut, or is reported as missing.
mod changes;

/// Snapshots are consistent cuts, also while processes are killed and frozen.
mod cut;

/// Damaged snapshot files are rejected, and killed masters leave no unfinished snapshot.
mod damaged;

/// A disk fault at every single call of the master.
mod disk_faults;

/// Errors for a full or read-only disk.
pub(crate) mod disk_full;

/// A file in the memory survives the loss of all servers, through a snapshot.
mod files;

/// A snapshot that ends the cluster has every acknowledged write.
pub(crate) mod final_pause;

/// Snapshots omit freed allocations, but nothing that was written by plain address.
mod freed;

/// No name makes mcomp write outside of the snapshot folder.
mod names;

/// Signatures of snapshot files.
mod signatures;

use std::path::PathBuf;

use crate::harness::{Cluster, preloadable};

/// Builds a library for `LD_PRELOAD` in which each write to the temporary file of a snapshot or an
/// export blocks forever. A test can then signal the writer without having to be faster than it.
fn library_that_blocks_writes(cluster: &Cluster) -> PathBuf {
    const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
ssize_t pwrite64(int file, const void *bytes, size_t size, off_t at) {
    ssize_t (*write_at)(int, const void *, size_t, off_t) = dlsym(RTLD_NEXT, __func__);
    char entry[64], path[4096] = "";
    snprintf(entry, sizeof entry, "/proc/self/fd/%d", file);
    if (readlink(entry, path, sizeof path - 1) > 0 && strstr(path, "/.mcs-"))
        for (;;) pause();
    return write_at(file, bytes, size, at);
}
"#;
    preloadable(cluster.dir.path(), SOURCE)
}
