//! The *keeper*: a background process that holds the cluster memory for one invocation of
//! `mcomp run`, which we call a *run*.
//!
//! The programs in a run know nothing about mcomp. They fork, close descriptors, and get stopped or
//! killed at any time. So the library that `mcomp run` preloads into them is not a cluster client,
//! and asks the keeper for everything. Only the keeper has metadata sessions and references to
//! allocations, and only it deals with allocation names, keys and TLS. It holds a process's memory
//! until that process's connection closes.
//!
//! `mcomp run` can't do this job itself, because Ctrl-Z stops it together with the program. The
//! keeper runs in its own Unix session, out of reach of Ctrl-Z and of signals to the process group.
//!
//! # Terms
//!
//! - A *shared object* is memory from shm_open(3) or sem_open(3) that lives in the cluster, because
//!   its name matches a `--share` pattern. While its size is 0, a one-byte *placeholder* allocation
//!   reserves the name.
//! - The *heap* is the allocation that serves the programs' large `malloc` and `mmap` calls under
//!   `--heap`.
//! - A *process record* lists the objects and heap pages that one process is using.
//!
//! # Example
//!
//! A program runs under `mcomp run --share 'sim*'`.
//!
//! | the program calls | its library sends | the keeper |
//! |---|---|---|
//! | `shm_open("/sim1", O_CREAT)` | `Open` | allocates the placeholder `shm/sim1`, and replies with a descriptor |
//! | `ftruncate(fd, 8 MiB)` | `Resize` | replaces the placeholder with an 8 MiB allocation, and maps it |
//! | `mmap(fd)` | `Map`, then `Confirm` | describes its own mapping, so that the program can map the same bytes |
//! | `shm_unlink("/sim1")` | `Unlink` | frees the allocation; its own mapping keeps the memory from being reused |
//! | `close(fd)` | nothing | is notified by inotify(7) |
//! | `_exit` | nothing | sees the connection close and drops its mapping, which releases the memory |
//!
//! The keeper never accesses the pages that it maps. Its mappings exist to hold the references to
//! the allocations and to keep the pager running.
//!
//! # Modules
//!
//! | modules | purpose |
//! |---|---|
//! | `settings`, `message`, `channel`, `blocker` | the interface that the preloaded library uses |
//! | `memory`, `report` | the keeper's mappings; the statistics for `mcomp run -v` |
//! | `objects`, `descriptors` | shared objects (`--share`) |
//! | `heap` | the heap (`--heap`) |
//! | `keeper` | connections, request handling and shutdown |
//!
//! `docs/reference/run.md` describes what programs can rely on.

mod blocker;
mod channel;
mod descriptors;
mod heap;
mod keeper;
mod memory;
mod message;
mod objects;
mod report;
mod settings;

pub use blocker::{Blocker, is_native};
pub use channel::Channel;
pub use descriptors::ObjectDescriptor;
pub use keeper::{Keeper, KeeperOptions};
pub use message::{CreateArgs, KeeperError, MemoryId, OpenArgs, Request};
pub use report::Report;
pub use settings::Settings;
