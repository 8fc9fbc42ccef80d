//! The configuration file `mcomp.cfg`. It is the same on every machine.
//!
//! A value can come from a flag, an environment variable, the file, or a default, in this order.
//! All values are then checked together. A [`Config`] exists only if all checks have passed, so its
//! users need no further checks.
//!
//! Promises:
//! - All problems are reported together, each with its file and line, the value, and a remedy.
//! - Each value has its [`Origin`], which `mcomp config show` prints.
//! - Only these functions use the system: [`Config::load`] reads a file, [`HostPort::resolve`] asks
//!   the resolver, and [`Search::of_process`] and [`Overrides::of_process`] read the environment.
//!
//! Leaves out secrets. They are in files of their own, or in the comments of a bundle.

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
mod search;
mod seeds;
mod size;
mod store;
mod suggest;

pub use config::{
    AllocationPolicy, Checksum, ClientConfig, Config, LimitsConfig, MappingConfig, MetadataConfig,
    ServerEntry, SnapshotConfig, Spin, TlsFiles,
};
pub use draft::Draft;
pub use duration::{format_duration, parse_duration};
pub use endpoint::{HostPort, HostPortError, ZoneError, parse_zone};
pub use error::{ConfigError, ConfigProblem, SourceLocation};
pub use keys::CREDENTIAL_KEYS;
pub use origin::{EffectiveValue, Origin, Value};
pub use ownership::{PassReason, PassedFile};
pub use quantity::{Quantity, QuantityError};
pub use reload::Reloaded;
pub use search::{Overrides, SYSTEM_FILE, Search};
pub use seeds::{SEEDS_VARIABLE, parse_seeds};
pub use size::{format_size, parse_address, parse_size};
pub use store::{StoreEndpoint, StoreEndpointError, is_bucket_name};
