//! The *keeper*: the process that holds the cluster memory of one `mcomp run`.
//!
//! The programs of a run know nothing of mcomp. They fork, close descriptors, and are stopped or
//! killed at any time. So the library that `mcomp run` preloads has no session and no key, and asks
//! the keeper for everything. The keeper has a session of the terminal for itself, so neither
//! Ctrl-Z nor a signal to the process group reaches it.
//!
//! # Example
//!
//! A program runs under `mcomp run --share 'sim*'`.
//!
//! | the program calls | its library sends | the keeper |
//! |---|---|---|
//! | `shm_open("/sim1", O_CREAT)` | `Open` | allocates the placeholder `shm/sim1`, and replies with a descriptor |
//! | `ftruncate(fd, 8 MiB)` | `Resize` | replaces the placeholder by 8 MiB, and maps these |
//! | `mmap(fd)` | `Map`, then `Confirm` | replies with the sources of its own mapping, and the program maps the same bytes |
//! | `shm_unlink("/sim1")` | `Unlink` | frees the allocation; its own mapping keeps the memory |
//! | `close(fd)` | nothing | learns of it from inotify(7) |
//! | `_exit` | nothing | sees the connection end, and drops its mapping; the memory is free then |
//!
//! The keeper never touches the pages of its mappings. They hold the references to the allocations,
//! and keep the pager running.
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | `settings`, `message`, `channel`, `blocker` | all that the preloaded library uses |
//! | `memory`, `report` | an allocation that the keeper maps; the numbers for `mcomp run -v` |
//! | `objects`, `descriptors` | `--share` |
//! | `heap` | `--heap` |
//! | `keeper` | the connections, and the end of the process |
//!
//! `docs/run.md` describes what programs can rely on.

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
pub use message::{Creation, KeeperError, MemoryId, Opening, Request};
pub use report::Report;
pub use settings::Settings;
