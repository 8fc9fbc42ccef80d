//! The reasons why a move cannot make progress. The server keeps retrying, and meanwhile reports
//! the reason in its status, where `mcomp member replace` and `mcomp health` show it.

use std::path::{Path, PathBuf};

use mcomp_net::{CallError, ConnectError};
use mcomp_shm::InvalidWords;

use crate::cut_participant::CutBusy;
use crate::memory::RequestError;

/// Why a step of a move has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Blocker {
    /// Programs map the segment directly. A process ID is 0 if we don't know it.
    #[error(
        "{} the memory in place on machine {}",
        who_maps(pids, segment),
        mcomp_pager::host_name()
    )]
    MappedInPlace { pids: Vec<u32>, segment: PathBuf },
    #[error("a program may still store to block {block}")]
    StillWritable { block: u64 },
    #[error("a mapping without userfaultfd has ended, so its blocks are copied again")]
    PlainMappingEnded,
    #[error(transparent)]
    Snapshot(#[from] CutBusy),
    #[error("a restore has begun")]
    Restoring,
    #[error("the server is zeroing memory for a new owner")]
    Zeroing,
    #[error("this process is not the open source of attempt {attempt}")]
    NotTheSource { attempt: u64 },
    #[error("server {server} does not serve its memory: see `mcomp health`")]
    NotServing { server: u32 },
    #[error("the process at {target} does not become the target: {error}")]
    InvitationRejected { target: String, error: CallError },
    #[error("the target cannot reach the source: {0}")]
    SourceUnreachable(ConnectError),
    #[error("the copy from the source has failed, and begins again: {0}")]
    CopyFailed(#[from] CallError),
    /// The source declined to stop serving for the final copy pass, and sent the target this
    /// reason.
    #[error("{0}")]
    AtSource(String),
    #[error("clients are still connected to the target")]
    ClientsConnected,
    /// The target cannot adopt the header fields and progress records of the source's segment.
    #[error(transparent)]
    Inherit(InvalidWords),
    #[error("the metadata has no leader that could decide the move")]
    NoLeader,
    /// The command that completes or cancels the move has failed.
    #[error("{}", .0.message)]
    NotDecided(RequestError),
    #[error("attempt {attempt} is decided")]
    AlreadyDecided { attempt: u64 },
}

/// Returns the text that the status shows for a step, which is empty if the step has succeeded.
pub(super) fn text_of(step: &Result<(), Blocker>) -> String {
    match step {
        Ok(()) => String::new(),
        Err(blocker) => blocker.to_string(),
    }
}

/// Returns the subject and verb of [`Blocker::MappedInPlace`], such as "process 5 maps".
fn who_maps(pids: &[u32], segment: &Path) -> String {
    let known = pids.iter().filter(|pid| **pid != 0);
    let known: Vec<String> = known.map(u32::to_string).collect();
    match known.as_slice() {
        [] => format!("a process that `fuser {}` lists maps", segment.display()),
        [pid] => format!("process {pid} maps"),
        pids => format!("processes {} map", pids.join(", ")),
    }
}
