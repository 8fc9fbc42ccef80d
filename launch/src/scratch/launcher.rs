//! The machines of a scratch cluster, and the commands (such as ssh or srun) that start a
//! node daemon on each.
//!
//! We run a separate launcher process per machine, even under Slurm, where one `srun` could serve
//! them all. That way, we know which machine each line of output came from, and one failed node
//! does not take down the other node daemons.

use std::env;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use mcomp_wire::shell_word;

use super::addresses::host_name;
use super::launch_spec::{self, LaunchSpec, Launcher};
use super::options::{Machines, ScratchOptions};
use crate::Error;
use crate::arguments::hide_variables;

const NODE_DAEMON: [&str; 2] = ["scratch", "--node-daemon"];

/// The shell script that starts the node daemon over ssh or a custom launcher. `$0` is the path of
/// the controller's executable, and `$1` is the user ID that owns that file.
///
/// The script prefers the same path on the remote machine, and falls back to `mcomp` on the `PATH`.
/// Whatever it runs will receive the secret, so it trusts that path only if the file belongs to
/// root, the ssh user or user `$1`.
const SSH_SCRIPT: &str = concat!(
    r#"owner=$1; shift; test -x "$0" && "#,
    r#"case $(stat -Lc %u "$0") in 0|"$owner"|"$(id -u)") exec "$0" "$@";; esac; "#,
    r#"exec mcomp "$@""#
);
/// A wrapper script that runs the node daemon, or its ssh, with SIGUSR1 and SIGUSR2 ignored. Slurm
/// can send these signals to every process in a job, for example to request a checkpoint, and by
/// default they would be fatal.
const JOB_SCRIPT: &str = r#"trap "" USR1 USR2; exec "$0" "$@""#;

/// The placeholder for the machine's name in a custom launcher's command.
const HOST: &str = "{host}";

/// Maximum length of a line of launcher output. Longer lines are split.
const LINE_BYTES_MAX: u64 = 4096;
/// How many of a failed launcher's last output lines we quote in the error.
const REASON_LINES: usize = 5;

/// A machine in the scratch cluster: its name, and how to start a node daemon on it.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) launcher: Launcher,
    /// For a custom launcher, the shell command that runs its arguments on this machine.
    custom_command: String,
}

/// Lists the machines that the user has asked for. The controller adds its own machine later.
pub(super) fn machines(options: &ScratchOptions) -> Result<Vec<Machine>, Error> {
    let (launcher, names) = match (&options.on, &options.launcher) {
        (Some(Machines::Hosts(hosts)), Some(_)) => (Launcher::Custom, hosts.clone()),
        (Some(Machines::Hosts(hosts)), None) => (Launcher::Ssh, hosts.clone()),
        (Some(Machines::Slurm), Some(_)) => (Launcher::Custom, slurm_nodes()?),
        (Some(Machines::Slurm), None) => (Launcher::Slurm, slurm_nodes()?),
        (None, None) => (Launcher::Owner, options.owner_machines.clone()),
        (None, Some(command)) => {
            return Err(Error::Usage(format!(
                "launcher {command:?} has no hosts to reach: list them with on= (--on)"
            )));
        }
    };
    let mut machines = Vec::new();
    for name in names {
        let custom_command = match &options.launcher {
            Some(command) if command.contains(HOST) => command.replace(HOST, &shell_word(&name)),
            Some(command) => format!("{command} {}", shell_word(&name)),
            None => String::new(),
        };
        machines.push(Machine {
            name,
            launcher,
            custom_command,
        });
    }
    Ok(machines)
}

fn slurm_nodes() -> Result<Vec<String>, Error> {
    let outside = || {
        Error::Usage("this process is not in a Slurm job: start it with sbatch or salloc".into())
    };
    let list = env::var_os("SLURM_JOB_NODELIST").ok_or_else(outside)?;
    let output = Command::new("scontrol")
        .args(["show", "hostnames"])
        .arg(&list)
        .output();
    let output = output.map_err(|error| Error::system("run scontrol", error))?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_owned)
        .collect();
    if !output.status.success() || nodes.is_empty() {
        let text = format!(
            "scontrol cannot list the nodes {list:?}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        return Err(Error::Unavailable(text));
    }
    Ok(nodes)
}

impl Machine {
    pub(super) fn of_controller() -> Machine {
        Machine {
            name: host_name(),
            launcher: Launcher::Controller,
            custom_command: String::new(),
        }
    }

    /// Starts a node daemon on the machine that `self` describes, and sends it `launch_spec`.
    /// Returns the launcher process, with its stdin still open, and its combined stdout and
    /// stderr. Returns `None` if the program that owns the cluster starts this node daemon instead.
    pub(super) fn launch(
        &self,
        program: &Path,
        launch_spec: &LaunchSpec,
    ) -> io::Result<Option<(Child, Output)>> {
        let Some(mut command) = self.command(program) else {
            return Ok(None);
        };
        // Inherited `MCOMP_*` settings belong to another cluster, so the node daemon must not see
        // them. An inherited Slurm CPU binding may not fit the job step that we are about to start.
        hide_variables(&mut command, "MCOMP_");
        hide_variables(&mut command, "SLURM_CPU_BIND");
        let (reader, writer) = io::pipe()?;
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer);
        // The controller later passes a descriptor to its own node daemon, which takes a socket.
        let mut socket = None;
        if self.launcher == Launcher::Controller {
            let (near, far) = UnixStream::pair()?;
            command.stdin(OwnedFd::from(far));
            socket = Some(OwnedFd::from(near));
        }
        let name = command.get_program().display().to_string();
        let mut child = command
            .spawn()
            .map_err(mcomp_process::name_limit)
            .map_err(|error| io::Error::other(format!("cannot run {name}: {error}")))?;
        if let Some(socket) = socket {
            child.stdin = Some(socket.into());
        }
        let stdin = child.stdin.as_mut().expect("stdin is a pipe or a socket");
        let mut input = launch_spec.encode();
        if self.launcher == Launcher::Custom {
            input = self.script_for_custom_launcher(program, &input);
        }
        // If the write fails, the launcher has already exited, and its output will explain why
        // better than this error could.
        let _ = stdin.write_all(input.as_bytes());
        if self.launcher == Launcher::Custom {
            // Some launchers only exit once their stdin is closed, which would hide a failure.
            child.stdin = None;
        }
        Ok(Some((child, Output::new(reader))))
    }

    /// Builds the script that a custom launcher passes to the stdin of `/bin/sh`.
    ///
    /// Some launchers pass their arguments through a remote shell, as ssh does, and others don't,
    /// so no way of quoting arguments would work for all. `printf` is built into the shell, which
    /// keeps the secret out of process listings.
    fn script_for_custom_launcher(&self, program: &Path, launch_spec: &str) -> String {
        format!(
            "trap '' USR1 USR2 INT TERM; printf '%s\\n' {} | /bin/sh -c {} {} {} {} \
             --host={}; exit\n",
            shell_word(launch_spec.trim_end()),
            shell_word(SSH_SCRIPT),
            shell_word(&program.to_string_lossy()),
            owner_of(program),
            NODE_DAEMON.join(" "),
            shell_word(&self.name),
        )
    }

    /// Builds the command that starts the node daemon. Launchers get their own process group, so
    /// that Ctrl-C and Ctrl-Z reach the user's job without disturbing the cluster.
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
                command.arg(owner_of(program).to_string());
            }
            Launcher::Custom => {
                command = Command::new("/bin/sh");
                let line = format!("trap '' USR1 USR2; exec {} /bin/sh", self.custom_command);
                command.args(["-c", &line]).process_group(0);
                return Some(command);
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

fn owner_of(program: &Path) -> u32 {
    program.metadata().map_or(0, |file| file.uid())
}

/// A launcher's output ended before the node daemon announced its addresses.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnnouncement {
    #[error("its launcher exited without a message: check that the launcher forwards its stdin")]
    NoOutput,
    /// The last lines of the output, which usually explain the failure.
    #[error("{}", .0.join(" "))]
    LastLines(Vec<String>),
}

/// The combined output of a launcher (such as ssh) and its node daemon, as an iterator over lines.
pub(super) struct Output(BufReader<Box<dyn Read + Send>>);

impl Output {
    pub(super) fn new(reader: impl Read + Send + 'static) -> Output {
        Output(BufReader::new(Box::new(reader)))
    }

    /// Reads lines until the node daemon announces its addresses, and returns them. If the output
    /// ends first, the error contains its last few lines.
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
