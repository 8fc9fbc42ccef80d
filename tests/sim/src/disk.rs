//! Disk of a server. Completed writes survive a crash.

use mcomp_consensus::{PersistBatch, Recovered};

/// A disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    content: Recovered,
}

impl Disk {
    /// The state that a server finds at its start.
    pub fn content(&self) -> Recovered {
        self.content.clone()
    }

    /// Stores a batch.
    pub fn write(&mut self, persist: PersistBatch) {
        if let Some(image) = persist.snapshot {
            let covered = persist.forget_up_to.unwrap_or(image.index);
            let is_foreign = persist.forget_up_to.is_none();
            self.content
                .entries
                .retain(|entry| !is_foreign && entry.index > covered);
            self.content.snapshot = Some(image);
        }
        if let Some(first) = persist.entries.first() {
            self.content
                .entries
                .retain(|entry| entry.index < first.index);
            self.content.entries.extend(persist.entries);
        }
        if let Some(hard_state) = persist.hard_state {
            self.content.hard_state = hard_state;
        }
        self.content.disk = persist.disk.unwrap_or(self.content.disk);
    }
}
