//! Finds, parses and validates `mcomp.cfg`, the configuration file that all machines of a cluster
//! share.
//!
//! Each value comes from a command-line flag, an environment variable, the file or a default, in
//! that order of precedence. All values are then validated together. Loading returns a [`Config`]
//! only if every check passes, so the code that uses it needs no further validation.
//!
//! - All problems are reported at once, each with its file and line, the offending value, and how
//!   to fix it.
//! - Each value remembers its [`Origin`], which `mcomp config show` prints.
//! - Access to the system is confined to a few functions. Only [`Config::load`] reads files, only
//!   [`HostPort::resolve`] queries DNS, and the `MCOMP_*` variables are captured up front by
//!   [`Search::of_process`] or [`Overrides::of_process`].
//!
//! This crate never handles secrets, only their paths. Secrets are stored in separate files, or
//! embedded in the comments of a *bundle*, which is an mcomp.cfg that carries one machine's keys.

mod check;
mod config;
mod consistency;
mod draft;
mod duration;
mod endpoint;
mod error;
mod file;
mod identity;
mod keys;
mod load;
mod origin;
mod ownership;
mod quantity;
mod raw;
mod reload;
mod scalar;
mod scratch;
mod search;
mod seeds;
mod shared;
mod size;
mod store;
mod suggest;

pub use config::{
    AllocationPolicy, Checksum, ClientConfig, Config, LimitsConfig, MappingConfig, MetadataConfig,
    ServerEntry, SnapshotConfig, Spin,
};
pub use draft::Draft;
pub use duration::{format_duration, parse_duration};
pub use endpoint::{HostPort, HostPortError, ZoneError, parse_zone};
pub use error::{ConfigError, ConfigProblem, SourceLocation};
pub use keys::SECRET_FILE_KEY;
pub use origin::{EffectiveValue, Origin, Value};
pub use ownership::{SkipReason, SkippedFile};
pub use quantity::{Quantity, QuantityError};
pub use reload::Reloaded;
pub use scratch::{
    ON_DEMAND_K, RunningScratch, SCRATCH_DIGITS, SCRATCH_LOCK_FILE, SCRATCH_PREFIX, ScratchName,
    is_exposed_folder, is_missing_scratch_file, is_scratch_file, is_scratch_name,
    own_scratch_names, scratch_folder, scratch_names,
};
pub use search::{Overrides, SYSTEM_FILE, Search};
pub use seeds::{SEEDS_VARIABLE, parse_seeds};
pub use shared::DATA_FOLDER;
pub use size::{format_size, parse_address, parse_size};
pub use store::{
    STORE_SCHEME, StoreEndpoint, StoreEndpointError, is_bucket_name, is_in_object_store,
};
