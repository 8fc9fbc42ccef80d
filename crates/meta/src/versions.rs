//! The active cluster version, which selects the formats and behavior that all servers use. It
//! increases by one at a time, and only after every process has reported that it supports the next
//! version.
//!
//! Invariant: every version range in a server record includes the active version. We never record
//! the range of a process that does not support it.

use mcomp_wire::Status;
use mcomp_wire::meta::CommandResult;
use mcomp_wire::versions::VersionRange;

use crate::state::invalid;
use crate::{CommandError, MetadataState};

impl MetadataState {
    /// Activates `version`, which must be the next one. This is idempotent.
    pub(crate) fn upgrade(&mut self, version: u16) -> Result<CommandResult, CommandError> {
        let active = self.members.version;
        if version == active {
            return Ok(CommandResult::Done);
        }
        if active.checked_add(1) != Some(version) {
            return Err(invalid(format!(
                "the cluster has version {active}, which can only rise by 1, and not become \
                 {version}"
            )));
        }
        for (server, _, record) in self.members.processes() {
            let reason = match record.versions {
                Some(versions) if versions.contains(version) => continue,
                Some(versions) => format!("runs only {versions}: install the new release there"),
                None => "has not reported its versions: start it".to_owned(),
            };
            let address = &record.location.address;
            let message = format!(
                "the cluster cannot have version {version}, because server {server} at {address} \
                 {reason}"
            );
            return Err(CommandError::new(Status::Version, message));
        }
        self.members.version = version;
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Rejects a process for `server` that does not support the active cluster version.
    pub(crate) fn check_versions(
        &self,
        server: u32,
        versions: VersionRange,
    ) -> Result<(), CommandError> {
        let active = self.members.version;
        if versions.contains(active) {
            return Ok(());
        }
        let message = format!(
            "the new process of server {server} runs only {versions}, and the cluster has version \
             {active}: install the release of the other servers there"
        );
        Err(CommandError::new(Status::Version, message))
    }
}
