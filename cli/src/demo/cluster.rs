//! Starts and stops the demo's temporary cluster, whose servers and snapshot processes are our
//! child processes.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::Config;

use super::scratch::DemoFolder;
use crate::exit::{CliError, Exit};
use crate::up::{
    Events, Launch, LaunchError, Messages, Role, Supervisor, SupervisorEvent, signal_name,
};

/// How long we wait for the child processes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How many times we try to start the cluster, with new ports each time, if another program grabs
/// one of our ports.
const PORT_TRIES: u32 = 5;

/// The prefix of the environment variables that configure mcomp. We hide them from the demo's child
/// processes, except for `MCOMP_LOG`.
const OUR_VARIABLES: &str = "MCOMP_";
const LOG_VARIABLE: &str = "MCOMP_LOG";

/// The state shared by the demo's two clusters, the one before the restore and the one after it.
#[derive(Debug)]
pub(super) struct DemoContext<'e> {
    pub(super) scratch: &'e DemoFolder,
    events: &'e Events,
    program: PathBuf,
    /// The lines that the child processes have written to stderr.
    messages: Arc<Mutex<Vec<String>>>,
}

/// A running demo cluster and a client for it. Dropping this kills the processes, but leaves their
/// memory in /dev/shm.
#[derive(Debug)]
pub(super) struct DemoCluster<'e> {
    pub(super) config: Config,
    pub(super) cluster: Cluster,
    supervisor: Supervisor<'e>,
}

impl<'e> DemoContext<'e> {
    pub(super) fn new(
        scratch: &'e DemoFolder,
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

    /// Starts `n` servers with `k_bytes` of memory each, and their snapshot processes. Must be
    /// called from the main thread, because the children die with the thread that started them.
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
                    let cluster = Cluster::for_command(&config)?;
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

    /// Builds an `mcomp demo` command for a child process that uses the cluster described by
    /// `config`.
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

    /// Returns the lines that the child processes have written to stderr.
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
            ignores_job_signals: false,
        }
    }
}

/// Whether a child failed to start because its port was taken. It only tells us that something was
/// busy, but that can't be the segment, since the cluster's name is new.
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
    /// Returns the number of running child processes.
    pub(super) fn processes(&self) -> usize {
        self.supervisor.running().count()
    }

    /// Sleeps for `pause`. Fails early if a child process dies or a signal arrives.
    pub(super) fn pause(&mut self, pause: Duration) -> Result<(), CliError> {
        match self.supervisor.next_before(Instant::now() + pause) {
            // The demo has no control socket, so control events never actually occur.
            None | Some(SupervisorEvent::Control(_) | SupervisorEvent::Revive) => Ok(()),
            Some(SupervisorEvent::Exited(exit)) => Err(CliError::new(
                Exit::UNAVAILABLE,
                "unavailable",
                exit.to_string(),
            )),
            Some(SupervisorEvent::Signal { signal }) => Err(interrupted(signal)),
        }
    }

    /// Stops all child processes, and returns how many there were.
    pub(super) fn stop(mut self) -> usize {
        let processes = self.processes();
        // Disconnect the client first, so that the servers don't wait for it while shutting down.
        drop(self.cluster);
        self.supervisor.stop();
        processes
    }
}
