//! The active cluster version. It rises by one at a time, when all processes have reported that
//! they can run the next one.
//!
//! Invariant: the versions in each record contain the active one. So a process without it never
//! gets a record that counts.

use mcomp_wire::Status;
use mcomp_wire::meta::CommandResult;
use mcomp_wire::versions::VersionRange;

use crate::state::invalid;
use crate::{CommandError, MetadataState};

impl MetadataState {
    /// Makes `version` the active one. A repeated command has no effect.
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

    /// Rejects a process of `server` that cannot run the active version.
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
