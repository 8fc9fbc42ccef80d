//! The temporary cluster: child processes, and a client.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::Config;

use super::scratch::Scratch;
use crate::exit::{CliError, Exit};
use crate::up::{
    Events, Launch, LaunchError, Messages, Role, Supervisor, SupervisorEvent, signal_name,
};

/// Time limit for the start of the processes.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of attempts with other ports if another program takes one.
const PORT_TRIES: u32 = 5;

/// Prefix of the variables that configure mcomp. Except for that of the log, they must not affect
/// the demo.
const OUR_VARIABLES: &str = "MCOMP_";
const LOG_VARIABLE: &str = "MCOMP_LOG";

/// State shared by all clusters of a demo.
#[derive(Debug)]
pub(super) struct DemoContext<'e> {
    pub(super) scratch: &'e Scratch,
    events: &'e Events,
    program: PathBuf,
    /// Lines that the processes wrote to stderr.
    messages: Arc<Mutex<Vec<String>>>,
}

/// A running cluster. Dropping it kills the processes; the memory stays.
#[derive(Debug)]
pub(super) struct DemoCluster<'e> {
    pub(super) config: Config,
    pub(super) cluster: Cluster,
    supervisor: Supervisor<'e>,
}

impl<'e> DemoContext<'e> {
    pub(super) fn new(
        scratch: &'e Scratch,
        events: &'e Events,
    ) -> Result<DemoContext<'e>, CliError> {
        let program = crate::arguments::executable()
            .map_err(|error| CliError::io("find this executable", &error))?;
        Ok(DemoContext {
            scratch,
            events,
            program,
            messages: Arc::default(),
        })
    }

    /// Starts `n` servers with `k_bytes` each, and their snapshot processes. Call this from the
    /// main thread.
    pub(super) fn start(&self, n: u32, k_bytes: u64) -> anyhow::Result<DemoCluster<'e>> {
        let mut tries = 1;
        loop {
            let config = self.scratch.configure(n, k_bytes)?;
            let mut supervisor = Supervisor::new(self.events, self.launch(&config));
            let roles: Vec<Role> = (0..n)
                .map(Role::Server)
                .chain((0..n).map(Role::Snapshotter))
                .collect();
            match supervisor.start(&roles, READY_TIMEOUT) {
                Ok(()) => {
                    let cluster = Cluster::connect(&config)?;
                    return Ok(DemoCluster {
                        config,
                        cluster,
                        supervisor,
                    });
                }
                Err(error) if is_taken_port(&error) && tries < PORT_TRIES => tries += 1,
                Err(error) => return Err(CliError::from(error).into()),
            }
        }
    }

    /// The command `mcomp demo` for a child that uses the cluster of `config`.
    pub(super) fn child_command(&self, config: &Config) -> Command {
        self.launch(config).child_command(&["demo"])
    }

    /// Fails if a signal asked the demo to stop.
    pub(super) fn check_signal(&self) -> Result<(), CliError> {
        match self.events.stop_signal() {
            Some(signal) => Err(interrupted(signal)),
            None => Ok(()),
        }
    }

    /// Lines that the processes have written to stderr.
    pub(super) fn messages(&self) -> Vec<String> {
        self.messages
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn launch(&self, config: &Config) -> Launch {
        let is_hidden = |name: &OsString| {
            name.to_string_lossy().starts_with(OUR_VARIABLES) && name != LOG_VARIABLE
        };
        Launch {
            metadata_dir: config.metadata().dir.clone(),
            cluster: config.name().to_owned(),
            program: self.program.clone(),
            flags: vec!["--config".into(), config.path().into()],
            hidden_variables: std::env::vars_os()
                .map(|(name, _)| name)
                .filter(is_hidden)
                .collect(),
            messages: Messages::Stored(Arc::clone(&self.messages)),
        }
    }
}

/// Returns whether another attempt may help. The name of the cluster is new, so only a port can be
/// in use.
fn is_taken_port(error: &LaunchError) -> bool {
    error.exit_code_of_child() == Some(Exit::TRY_AGAIN.code())
}

fn interrupted(signal: i32) -> CliError {
    CliError::new(
        Exit::TRY_AGAIN,
        "interrupted",
        format!("stopped by {}", signal_name(signal)),
    )
}

impl DemoCluster<'_> {
    /// Number of running processes.
    pub(super) fn processes(&self) -> usize {
        self.supervisor.running().count()
    }

    /// Waits. Fails if a process dies or a signal arrives during the wait.
    pub(super) fn pause(&mut self, pause: Duration) -> Result<(), CliError> {
        match self.supervisor.next_before(Instant::now() + pause) {
            // The demo has no control socket.
            None | Some(SupervisorEvent::Control(_)) => Ok(()),
            Some(SupervisorEvent::Exited(exit)) => Err(CliError::new(
                Exit::UNAVAILABLE,
                "unavailable",
                exit.to_string(),
            )),
            Some(SupervisorEvent::Signal { signal }) => Err(interrupted(signal)),
        }
    }

    /// Stops all processes, and returns their number.
    pub(super) fn stop(mut self) -> usize {
        let processes = self.processes();
        // The client disconnects first, so that no server waits for it.
        drop(self.cluster);
        self.supervisor.stop();
        processes
    }
}
