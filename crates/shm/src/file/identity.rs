//! Queries the operating system for the boot ID, the time and the user ID.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::ShmError;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the kernel's random ID for the current boot. Shared memory doesn't survive a reboot, so
/// a segment with a different boot ID is invalid. Returns zeros on a system that shows none, such
/// as gVisor.
pub(crate) fn boot_id() -> Result<[u8; 16], ShmError> {
    let unreadable = |source| ShmError::io("read", BOOT_ID_PATH, source);
    let text = match fs::read_to_string(BOOT_ID_PATH) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok([0; 16]),
        result => result.map_err(unreadable)?,
    };
    let id = uuid::Uuid::try_parse(text.trim())
        .map_err(|error| unreadable(std::io::Error::other(error)))?;
    Ok(id.into_bytes())
}

/// Returns the milliseconds since 1970, or 0 if the clock is set to an earlier time.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the effective user ID of this process, which must own the segments that it opens.
pub(crate) fn user_id() -> u32 {
    rustix::process::geteuid().as_raw()
}
