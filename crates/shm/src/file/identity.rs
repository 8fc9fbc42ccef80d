//! Boot id, time and user id, read from the system.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::ShmError;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Random id of the current boot. Shared memory does not survive a boot, so a segment with another
/// boot id is invalid.
pub(crate) fn boot_id() -> Result<[u8; 16], ShmError> {
    let unreadable = |source| ShmError::Io {
        action: "read",
        path: Path::new(BOOT_ID_PATH).into(),
        source,
    };
    let text = fs::read_to_string(BOOT_ID_PATH).map_err(unreadable)?;
    let id = uuid::Uuid::try_parse(text.trim())
        .map_err(|error| unreadable(std::io::Error::other(error)))?;
    Ok(id.into_bytes())
}

/// Milliseconds since 1970, 0 if the clock is before that.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Effective user id, which owns the segments of this process.
pub(crate) fn user_id() -> u32 {
    rustix::process::geteuid().as_raw()
}
