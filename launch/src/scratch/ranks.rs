//! Recognizes a *rank*: one of several copies of a program that torchrun, mpiexec or srun has
//! started. If each rank started a scratch cluster, they would silently work on separate memory, so
//! the command and the Python package refuse that, unless the user asks for it.
//!
//! Launchers identify a rank through environment variables, which other processes inherit. A rank's
//! child still counts as a rank, because we can't tell it from a program behind a wrapper script.
//! But an interactive shell or a batch script of Slurm runs only once, whatever it has inherited.

use std::{env, fmt, fs, process};

use super::stragglers::{parent_of, proc_file};
use crate::Error;

/// The environment variables that one kind of launcher sets.
struct Variables {
    /// A rank has at least one of these. A size alone proves nothing, because job scripts export
    /// `$WORLD_SIZE` for the ranks that they are about to start.
    index: &'static [&'static str],
    size: &'static str,
    /// This equals the size if all ranks are on one machine.
    local_size: &'static str,
}

/// The variables of torchrun or Lightning, Open MPI, MPICH and srun. Launchers can be nested, so
/// the innermost comes first.
const LAUNCHERS: [Variables; 4] = [
    Variables {
        index: &["RANK", "LOCAL_RANK", "NODE_RANK"],
        size: "WORLD_SIZE",
        local_size: "LOCAL_WORLD_SIZE",
    },
    Variables {
        index: &["OMPI_COMM_WORLD_RANK"],
        size: "OMPI_COMM_WORLD_SIZE",
        local_size: "OMPI_COMM_WORLD_LOCAL_SIZE",
    },
    Variables {
        index: &["PMI_RANK", "PMI_ID"],
        size: "PMI_SIZE",
        local_size: "MPI_LOCALNRANKS",
    },
    Variables {
        index: &["SLURM_PROCID"],
        size: "SLURM_STEP_NUM_TASKS",
        local_size: "SLURM_STEP_TASKS_PER_NODE",
    },
];

/// This process's place among several ranks. It displays as "one of 4 ranks", with the evidence.
#[derive(Debug)]
pub struct Rank {
    size: u32,
    /// The variables that make us a rank, each as `NAME=VALUE`.
    evidence: [String; 2],
    /// Whether some ranks are on other machines, or `None` if the launcher doesn't say.
    spans_machines: Option<bool>,
}

impl Rank {
    /// Returns `None` unless this process is one of several ranks.
    pub fn of_this_process() -> Option<Rank> {
        let mut ranks: Vec<Rank> = LAUNCHERS.iter().filter_map(Variables::read).collect();
        if let Some(inherited) = environment_of_lone_slurm_task() {
            ranks.retain(|rank| !rank.evidence.iter().all(|entry| inherited.contains(entry)));
        }
        let spans_machines = ranks.iter().find_map(|rank| rank.spans_machines);
        let innermost = ranks.into_iter().next()?;
        (innermost.size > 1).then_some(Rank {
            spans_machines,
            ..innermost
        })
    }

    /// Returns whether some of the other ranks are known to be on other machines.
    pub fn spans_machines(&self) -> bool {
        self.spans_machines == Some(true)
    }
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [index, size] = &self.evidence;
        write!(f, "one of {} ranks ({index}, {size})", self.size)
    }
}

/// Fails if this command is a rank, and the other ranks wouldn't share its cluster. Those on one
/// machine do share a cluster that has a name.
pub fn refuse_if_unshared(has_name: bool) -> Result<(), Error> {
    let Some(rank) = Rank::of_this_process() else {
        return Ok(());
    };
    if has_name && !rank.spans_machines() {
        return Ok(());
    }
    let each = if has_name { "machine" } else { "rank" };
    Err(Error::Usage(format!(
        "this command is {rank}, and each {each} would get a separate cluster: to share one, run \
         the launcher under this command, as in `mcomp scratch --on slurm -- srun PROGRAM`. If you \
         want separate clusters, pass --on here"
    )))
}

impl Variables {
    fn read(&self) -> Option<Rank> {
        let entry = |name| Some(format!("{name}={}", env::var(name).ok()?));
        let index = self.index.iter().copied().find_map(entry)?;
        let size = env::var(self.size).ok()?;
        Some(Rank {
            size: size.parse().ok()?,
            evidence: [index, entry(self.size)?],
            spans_machines: env::var(self.local_size).ok().map(|local| local != size),
        })
    }
}

/// Returns the initial environment of our Slurm task, if that task has no peers. This is the case
/// for a batch script, which gets the variables of whoever has submitted it, and for the shell of
/// `srun --ntasks=4 --pty bash`, whose other three copies exit at once for lack of input.
fn environment_of_lone_slurm_task() -> Option<Vec<String>> {
    let task: u32 = env::var("SLURM_TASK_PID").ok()?.parse().ok()?;
    let input = fs::read_link(format!("/proc/{task}/fd/0"));
    let is_shell = task != process::id() && input.is_ok_and(|path| path.starts_with("/dev/pts"));
    if !is_shell && !is_batch_script(task) {
        return None;
    }
    let environment = proc_file(task, "environ");
    let environment = String::from_utf8_lossy(&environment);
    Some(environment.split('\0').map(str::to_owned).collect())
}

/// Slurm names a task's parent after its job step, as in "slurmstepd: [70.batch]".
fn is_batch_script(task: u32) -> bool {
    let Some(parent) = parent_of(task) else {
        return false;
    };
    let title = proc_file(parent, "cmdline");
    title.starts_with(b"slurmstepd") && String::from_utf8_lossy(&title).contains(".batch")
}
