//! The machines of a scratch cluster, and the commands that start their node daemons.
//!
//! Each machine has a process of its own, also under Slurm. So each message belongs to one machine,
//! and a failed node ends no other node daemon.

use std::env;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use mcomp_net::auth::Keyring;
use mcomp_wire::shell_word;

use super::launch_spec::{self, Launcher};
use crate::exit::{CliError, Exit};
use crate::flags::{Machines, ScratchArgs};

const NODE_DAEMON: [&str; 2] = ["scratch", "--node-daemon"];

/// Runs the node daemon through a login shell. The program is at the controller's path, or on the
/// `PATH`. The first argument is the owner of the controller's program. Another user's file at that
/// path is passed over, because the node daemon gets the secret.
const SSH_SCRIPT: &str = concat!(
    r#"owner=$1; shift; test -x "$0" && "#,
    r#"case $(stat -Lc %u "$0") in 0|"$owner"|"$(id -u)") exec "$0" "$@";; esac; "#,
    r#"exec mcomp "$@""#
);
/// Runs the node daemon, or its ssh, inside a job. Slurm sends these signals to all its processes,
/// for example to ask for a checkpoint.
const JOB_SCRIPT: &str = r#"trap "" USR1 USR2; exec "$0" "$@""#;

/// Maximum length of a line of a launcher; longer ones are split.
const LINE_BYTES_MAX: u64 = 4096;
/// Number of last lines that explain a failure.
const REASON_LINES: usize = 5;

/// A machine, as its launcher names it.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) launcher: Launcher,
}

/// The machines of the arguments, without that of the controller.
pub(super) fn machines(args: &ScratchArgs) -> Result<Vec<Machine>, CliError> {
    let (launcher, names) = match &args.on {
        Some(Machines::Slurm) => (Launcher::Slurm, slurm_nodes()?),
        Some(Machines::Hosts(hosts)) => (Launcher::Ssh, hosts.clone()),
        None => (Launcher::Owner, args.machine.clone()),
    };
    Ok(names
        .into_iter()
        .map(|name| Machine { name, launcher })
        .collect())
}

fn slurm_nodes() -> Result<Vec<String>, CliError> {
    let outside =
        || CliError::usage("this process is not in a Slurm job: start it with sbatch or salloc");
    let list = env::var_os("SLURM_JOB_NODELIST").ok_or_else(outside)?;
    let output = Command::new("scontrol")
        .args(["show", "hostnames"])
        .arg(&list)
        .output();
    let output = output.map_err(|error| CliError::io("run scontrol", &error))?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_owned)
        .collect();
    if !output.status.success() || nodes.is_empty() {
        let text = format!(
            "scontrol cannot list the nodes {list:?}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        return Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text));
    }
    Ok(nodes)
}

impl Machine {
    pub(super) fn of_controller() -> Machine {
        let name = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        Machine {
            name,
            launcher: Launcher::Controller,
        }
    }

    /// Starts the node daemon, unless that is the owner's task. Returns the process, whose stdin
    /// stays open, and its output.
    pub(super) fn launch(
        &self,
        program: &Path,
        keyring: &Keyring,
    ) -> io::Result<Option<(Child, Output)>> {
        let Some(mut command) = self.command(program) else {
            return Ok(None);
        };
        // The settings of another cluster must not reach the node daemon. A binding to cores may
        // not fit its step.
        for (name, _) in env::vars_os() {
            if ["MCOMP_", "SLURM_CPU_BIND"]
                .iter()
                .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
            {
                command.env_remove(name);
            }
        }
        let (reader, writer) = io::pipe()?;
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer);
        let name = command.get_program().display().to_string();
        let mut child = command
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run {name}: {error}")))?;
        let stdin = child.stdin.as_mut().expect("stdin is a pipe");
        // The output of a process that has ended explains more than this error.
        let _ = stdin.write_all(launch_spec::encode(self.launcher, keyring).as_bytes());
        Ok(Some((child, Output::new(reader))))
    }

    /// ssh and srun get a process group of their own, because Ctrl-C and Ctrl-Z are for the job.
    fn command(&self, program: &Path) -> Option<Command> {
        let mut command;
        match self.launcher {
            Launcher::Owner => return None,
            Launcher::Controller => {
                command = Command::new("/bin/sh");
                command
                    .args(["-c", JOB_SCRIPT])
                    .arg(program)
                    .current_dir("/");
            }
            Launcher::Ssh => {
                command = Command::new("/bin/sh");
                command.args(["-c", JOB_SCRIPT, "ssh"]);
                command
                    .args([
                        "-T",
                        "-o",
                        "BatchMode=yes",
                        "-o",
                        "ConnectTimeout=30",
                        &self.name,
                    ])
                    .process_group(0);
                command.args([
                    "sh",
                    "-c",
                    &shell_word(SSH_SCRIPT),
                    &shell_word(&program.to_string_lossy()),
                ]);
                command.arg(program.metadata().map_or(0, |file| file.uid()).to_string());
            }
            Launcher::Slurm => {
                command = Command::new("srun");
                command.args([
                    "--overlap",
                    "--nodes=1",
                    "--ntasks=1",
                    "--ntasks-per-node=1",
                    "--nodelist",
                    &self.name,
                ]);
                command.args([
                    "--cpu-bind=none",
                    "--mpi=none",
                    "--input=all",
                    "--chdir=/",
                    "--job-name=mcomp",
                ]);
                command
                    .args(["/bin/sh", "-c", JOB_SCRIPT])
                    .arg(program)
                    .process_group(0);
            }
        }
        command.args(NODE_DAEMON);
        Some(command)
    }
}

/// A launcher's output ended before the node daemon announced its addresses.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnnouncement {
    #[error("its node daemon exited without a message")]
    NoOutput,
    /// The last lines of the output, which usually explain the failure.
    #[error("{}", .0.join(" "))]
    LastLines(Vec<String>),
}

/// The lines that a launcher and its node daemon print.
pub(super) struct Output(BufReader<Box<dyn Read + Send>>);

impl Output {
    pub(super) fn new(reader: impl Read + Send + 'static) -> Output {
        Output(BufReader::new(Box::new(reader)))
    }

    /// Reads up to the announcement. The error has the last lines of an output without one.
    pub(super) fn addresses(&mut self) -> Result<Vec<SocketAddr>, NoAnnouncement> {
        let mut last = Vec::new();
        for line in self {
            if let Some(addresses) = launch_spec::announced(&line) {
                return Ok(addresses);
            }
            last.push(line);
            last.drain(..last.len().saturating_sub(REASON_LINES));
        }
        if last.is_empty() {
            Err(NoAnnouncement::NoOutput)
        } else {
            Err(NoAnnouncement::LastLines(last))
        }
    }
}

impl Iterator for Output {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let mut line = Vec::new();
        let length = self
            .0
            .by_ref()
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .ok()?;
        (length > 0).then(|| String::from_utf8_lossy(&line).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_passes_over_the_program_of_a_stranger() {
        // Functions take the place of the programs, because only root can give a file to another
        // user.
        let is_run = |file_owner: u32| {
            let script =
                format!("stat() {{ echo {file_owner}; }}; id() {{ echo 8; }}; {SSH_SCRIPT}");
            let mut shell = Command::new("/bin/sh");
            shell
                .args(["-c", &script, "/bin/echo", "7", "node daemon"])
                .env("PATH", "/nonexistent");
            shell.output().unwrap().stdout == b"node daemon\n"
        };
        assert_eq!([0, 7, 8, 9].map(is_run), [true, true, true, false]);
    }
}
