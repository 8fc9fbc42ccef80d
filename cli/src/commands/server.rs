//! `mcomp server`: runs a memory server until it is stopped by a signal, moves to another machine,
//! or is removed from the cluster.
//!
//! The server restarts inside the same process when the cluster's size changes, or when a
//! configuration reload requires it. It keeps its listening sockets across such a restart, so new
//! clients wait instead of being refused.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;
use mcomp_config::{Config, ServerEntry, format_size};
use mcomp_launch::up::{SegmentOrigin, StartProgress};
use mcomp_monitor::Installation;
use mcomp_net::KeptListeners;
use mcomp_server::{OnInvited, OnMoved, OnRemoved, OnResized, ReadyWait, Server, ServerOptions};
use mcomp_shm::{Opened, SavedMemory};
use mcomp_wire::versions::VersionRange;
use mcomp_wire::{Problem, ProblemKind};
use serde_json::json;

use super::daemon::{Daemon, Service, keep_alive, keep_alive_while};
use super::health::linger;
use super::own_names::start_when_resolved;
use super::process::{StopSignals, Wakeup, own_id, print_status, raise_open_files};
use super::purge;
use crate::exit::{CliError, Exit};
use crate::exposed::check_reachable;
use crate::flags::ServerArgs;
use crate::globals::Globals;

/// If the server isn't ready after this long because it needs other servers or the operator, it
/// prints the reason.
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(3);
/// If the server still isn't ready after this long, it prints the reason whatever that is, for
/// example that it is rebuilding its memory.
const WAIT_FOR_MEMORY: Duration = Duration::from_secs(30);
/// Problems that the server can't resolve on its own, because they need another server or the
/// operator.
const NEEDS_HELP: [ProblemKind; 5] = [
    ProblemKind::Restoring,
    ProblemKind::MemoryLost,
    ProblemKind::LogFailed,
    ProblemKind::NoLeader,
    ProblemKind::PeerGone,
];

/// How often we check for a stop signal while waiting for slow requests to finish at shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Freed buffers of this size go back to the kernel. Connections reuse theirs, but the largest
/// replicated gathers and scatters fault in a temporary vector for every request. Twice the size
/// would avoid that, but then a server keeps growing in the soak test.
const LARGE_BUFFER_BYTES: i32 = 512 << 10;

pub(crate) fn run(globals: &Globals, args: &ServerArgs) -> anyhow::Result<Exit> {
    let globals = &Globals {
        json: globals.json || args.parent.json_status,
        ..globals.clone()
    };
    let daemon = Daemon::new(globals, args.parent)?;
    let id = own_id(daemon.config(), args.id)?;
    raise_open_files();
    mcomp_process::release_freed_buffers(LARGE_BUFFER_BYTES);
    let mut process = ServerProcess {
        globals,
        args,
        id,
        has_started: false,
        is_announced: false,
        is_invited: Arc::default(),
        listeners: KeptListeners::default(),
        daemon,
    };
    while process.run_server()? == AfterStop::Restart {}
    Ok(Exit::DONE)
}

/// The state that survives restarts of the server within this process.
struct ServerProcess<'a> {
    globals: &'a Globals,
    args: &'a ServerArgs,
    id: u32,
    /// Whether this process has started a server before.
    has_started: bool,
    /// Whether this process has printed its ready line.
    is_announced: bool,
    /// Set when the only server of another cluster wants to move to this process.
    is_invited: Arc<AtomicBool>,
    /// The stopped server's listening sockets, which the next server takes over.
    listeners: KeptListeners,
    daemon: Daemon,
}

/// What the process does after its server has stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterStop {
    Restart,
    Exit,
}

impl ServerProcess<'_> {
    /// Runs one server instance, from its start until it has stopped and released its memory.
    fn run_server(&mut self) -> anyhow::Result<AfterStop> {
        let id = self.id;
        let moved_to = Arc::new(OnceLock::new());
        let removed = Arc::new(OnceLock::new());
        let Some(mut server) = self.start_server(&moved_to, &removed)? else {
            return Ok(AfterStop::Exit);
        };
        let announcer = self.spawn_announcer(&server)?;

        let wakeup = self.daemon.wait(&server);
        if wakeup == (Wakeup::Stop { may_linger: true }) && self.daemon.config().replicas() > 1 {
            linger(self.daemon.config().clone(), id, &mut self.daemon.signals);
        }
        if let Some(to) = moved_to.get() {
            let text = format!("mcomp server {id} was replaced: it has moved to {to}");
            print_status(self.globals, &text, &json!({"replaced": id, "address": to}));
        }
        let is_exiting = matches!(wakeup, Wakeup::Stop { .. }) || moved_to.get().is_some();
        if !is_exiting {
            self.listeners = server.take_listeners();
        }
        if !server.stop() {
            tracing::warn!("a connection did not close in time: the next start checks the segment");
            if !self.wait_for_requests(&server, is_exiting) {
                return Ok(AfterStop::Exit);
            }
        }

        let removal = removed.get().copied();
        if removal.is_none() {
            // If the shared memory file in /dev/shm was deleted, this process holds the only copy
            // of the data, so we must save it before we exit.
            keep_alive(|| server.keep_memory()).context(
                "the memory is lost, because its file was removed, and it cannot be saved to \
                 /dev/shm or to disk",
            )?;
        }
        if moved_to.get().is_some() {
            server.free_moved_memory()?;
        }
        // Join the announcer thread, because it keeps the segment open. It returns as soon as the
        // server has stopped.
        self.is_announced = announcer.join().unwrap_or(true);
        if let Some(saw_removal) = removal {
            drop(server);
            if self.finish_removal(saw_removal)? == AfterStop::Exit {
                return Ok(AfterStop::Exit);
            }
        }
        if is_exiting || self.daemon.signals.is_stop_requested() {
            // Close the listening sockets before we release the segment. A new server process binds
            // these addresses as soon as it has the segment.
            self.listeners = KeptListeners::default();
            return Ok(AfterStop::Exit);
        }
        Ok(AfterStop::Restart)
    }

    /// Starts a server. If it later moves to another machine or is removed from the cluster, its
    /// callbacks record that in `moved_to` or `removed`. Returns `None` if a stop signal arrives
    /// while we are waiting for our host name to resolve.
    fn start_server(
        &mut self,
        moved_to: &Arc<OnceLock<String>>,
        removed: &Arc<OnceLock<bool>>,
    ) -> anyhow::Result<Option<Server>> {
        let daemon = &mut self.daemon;
        let options = ServerOptions {
            id: self.id,
            listen: self.args.listen,
            op_log: self.args.op_log.clone(),
            is_restart: self.has_started,
            versions: VersionRange::OWN,
            listeners: std::mem::take(&mut self.listeners),
            on_moved: Some(on_moved(moved_to, &daemon.signals)),
            on_removed: Some(on_removed(removed, &daemon.signals)),
            on_resized: Some(on_resized(&daemon.signals)),
            on_invited: Some(on_invited(&self.is_invited, &daemon.signals)),
            is_invited: self.is_invited.swap(false, Ordering::SeqCst),
        };
        // Discard any wakeup left over from the previous server instance in this process.
        daemon.signals.waker().reset();
        if self.has_started {
            return daemon.start(|config| start(config, &options)).map(Some);
        }
        self.has_started = true;
        // With `--listen`, the address in mcomp.cfg doesn't have to belong to this machine.
        let own = |entry: &ServerEntry| options.listen.is_none().then(|| entry.address.clone());
        let addresses_of = |entry: &ServerEntry| [own(entry), entry.http.clone()];
        let server = start_when_resolved(daemon, options.id, addresses_of, |config| {
            if let Some(address) = own(config.server(options.id)?) {
                check_reachable(config, &address)?;
            }
            start(config, &options)
        })?;
        daemon.address = Some(daemon.config().server(self.id)?.address.clone());
        Ok(server)
    }

    /// Spawns a thread that prints the ready line, unless we have printed it before. The thread
    /// returns whether the line has been printed by now.
    fn spawn_announcer(&self, server: &Server) -> anyhow::Result<JoinHandle<bool>> {
        let announcement = Announcement::new(self.globals, self.daemon.config(), self.id, server)?;
        let ready = server.ready_wait();
        let is_announced = self.is_announced;
        let announce = move || is_announced || announcement.print(&ready);
        Ok(mcomp_process::spawn_thread("ready", announce)?)
    }

    /// Waits for a stopping server's remaining requests if we are about to restart it, or if its
    /// segment file was deleted and we have to save the memory. Returns false if another stop
    /// signal abandons the wait.
    fn wait_for_requests(&mut self, server: &Server, is_exiting: bool) -> bool {
        while (!is_exiting || server.segment_file_problem().is_some())
            && !server.wait_for_requests(POLL_INTERVAL)
        {
            if self.daemon.signals.is_stop_requested() {
                return false;
            }
        }
        true
    }

    /// Deletes a removed server's memory and log.
    ///
    /// Normally, the process then exits. But if the server was down during its removal and hasn't
    /// been ready since, an operator must have started it in order to add it again. In that case we
    /// restart it empty.
    fn finish_removal(&self, saw_removal: bool) -> anyhow::Result<AfterStop> {
        let id = self.id;
        purge::delete_files_of(self.daemon.config(), id)?;
        if saw_removal || self.is_announced {
            let text = format!("mcomp server {id} was removed from the cluster");
            print_status(self.globals, &text, &json!({"removed": id}));
            return Ok(AfterStop::Exit);
        }
        tracing::warn!(
            "this server was removed: it has deleted its memory and its log, and waits for `mcomp \
             member add`"
        );
        Ok(AfterStop::Restart)
    }
}

/// Starts the server. We keep extending systemd's timeouts for as long as it is busy allocating its
/// memory, or is loading memory that was saved to disk.
fn start(config: &Config, options: &ServerOptions) -> anyhow::Result<Server> {
    let is_saved = SavedMemory::beside(&config.metadata_file(options.id))
        .path()
        .exists();
    let mut progress = StartProgress::of(std::process::id());
    let has_advanced = || is_saved || progress.has_advanced();
    Ok(keep_alive_while(has_advanced, || {
        Server::start(config, options)
    })?)
}

impl Service for Server {
    fn state(&self) -> String {
        let status = self.status();
        status
            .problems
            .first()
            .map_or(status.state.to_string(), |problem| problem.to_string())
    }

    fn report_rejection(&self, is_rejected: bool) {
        self.set_rejected_reload(is_rejected);
    }

    fn reload(&self, changed: &[&str]) -> anyhow::Result<bool> {
        let concerns_server = |key: &&str| {
            key.strip_prefix("snapshot.")
                .is_none_or(|name| ["hold_max", "time_limit"].contains(&name))
        };
        let lost_name = self.segment_file_problem();
        // If the segment's file was deleted from /dev/shm, a restart puts it back, so we restart
        // even if no setting has changed.
        let must_restart = changed.iter().any(concerns_server) || lost_name.is_some();
        if let Some(problem) =
            lost_name.filter(|problem| problem.kind == ProblemKind::SegmentStranded)
        {
            return Err(CliError::new(Exit::TRY_AGAIN, "busy", problem.to_string()).into());
        }
        if must_restart && self.is_being_restored() {
            return Err(CliError::new(
                Exit::TRY_AGAIN,
                "busy",
                "a restore is running: reload when it is done",
            )
            .into());
        }
        // Reopen the operation log, even if we are about to restart. If its file can't be opened,
        // we want to reject the reload now, because the restart would fail with both the new and
        // the old settings.
        if !changed.contains(&"trace.op_log") {
            self.reopen_op_log()?;
        }
        Ok(must_restart)
    }
}

/// Prints a starting server's status on stdout, where `mcomp up` and scripts wait for it.
struct Announcement {
    globals: Globals,
    installation: Installation,
    id: u32,
    address: String,
    segment: SegmentOrigin,
    /// The size of the server's memory, in bytes.
    k: u64,
}

impl Announcement {
    fn new(
        globals: &Globals,
        config: &Config,
        id: u32,
        server: &Server,
    ) -> anyhow::Result<Announcement> {
        let address = config.server(id)?.address.to_string();
        let segment = match server.opened() {
            Opened::Created => SegmentOrigin::Created,
            Opened::TakenOver { .. } => SegmentOrigin::TakenOver,
        };
        Ok(Announcement {
            globals: globals.clone(),
            installation: Installation::new(config, &[]),
            id,
            address,
            segment,
            k: config.k(),
        })
    }

    /// Waits until the server is ready, and then prints the ready line. Returns false if the server
    /// stops first.
    ///
    /// If the wait is long, we first print a "not ready" line with the reason. Otherwise, a script
    /// that waits for each server's first line before it starts the next server could hang forever.
    fn print(&self, ready: &ReadyWait) -> bool {
        let began = Instant::now();
        let mut deadline = Some(began + WAIT_FOR_OTHERS);
        loop {
            let problems = ready.until(deadline);
            let Some(problem) = problems
                .iter()
                .find(|problem| problem.kind.prevents_ready())
            else {
                self.print_line(None);
                return true;
            };
            if problem.kind == ProblemKind::Stopping {
                return false;
            }
            let is_rebuilding = problems
                .iter()
                .any(|problem| problem.kind == ProblemKind::Rebuilding);
            let needs_help = |problem: &Problem| NEEDS_HELP.contains(&problem.kind);
            let waits_for_others = !is_rebuilding && problems.iter().any(needs_help);
            deadline = Some(began + WAIT_FOR_MEMORY);
            if waits_for_others || began.elapsed() >= WAIT_FOR_MEMORY {
                self.print_line(Some(problem));
                deadline = None;
            }
        }
    }

    fn print_line(&self, problem: Option<&Problem>) {
        let Announcement {
            id,
            address,
            segment,
            k,
            ..
        } = self;
        let origin = match segment {
            SegmentOrigin::Created => "created",
            SegmentOrigin::TakenOver => "taken over",
        };
        let place = format!("on {address} ({}, segment {origin})", format_size(*k));
        let (state, text) = match problem {
            None => ("ready", format!("mcomp server {id} ready {place}")),
            Some(Problem { text, remedy, .. }) => {
                let advice = self.installation.advice(remedy, *id);
                (
                    "not_ready",
                    format!("mcomp server {id} runs {place}, but is not ready: {text}: {advice}"),
                )
            }
        };
        let fields = json!({
            state: "server", "id": id, "address": address, "k": k, "segment": segment,
            "pid": std::process::id(),
        });
        print_status(&self.globals, &text, &fields);
    }
}

/// Returns the callback for when the server has moved to another machine. It records the new
/// address and wakes the main thread.
fn on_moved(moved_to: &Arc<OnceLock<String>>, signals: &StopSignals) -> OnMoved {
    let moved_to = Arc::clone(moved_to);
    let waker = signals.waker();
    OnMoved::new(move |address| {
        // The callback fires again for every log entry applied afterwards, so the address may
        // already be set.
        let _ = moved_to.set(address);
        waker.wake();
    })
}

/// Returns the callback for when the server has been removed from the cluster. It wakes the main
/// thread, after recording whether the server saw the removal in its own Raft log (`true`) or was
/// down at the time.
fn on_removed(removed: &Arc<OnceLock<bool>>, signals: &StopSignals) -> OnRemoved {
    let removed = Arc::clone(removed);
    let waker = signals.waker();
    OnRemoved::new(move |saw_removal| {
        // The callback fires again for every server list received afterwards, so the value may
        // already be set.
        let _ = removed.set(saw_removal);
        waker.wake();
    })
}

/// Returns the callback for when the only server of another cluster wants to move to this process.
/// It wakes the main thread, which restarts our server empty to receive that memory.
fn on_invited(is_invited: &Arc<AtomicBool>, signals: &StopSignals) -> OnInvited {
    let is_invited = Arc::clone(is_invited);
    let waker = signals.waker();
    OnInvited::new(move |()| {
        is_invited.store(true, Ordering::SeqCst);
        waker.wake();
    })
}

/// Returns the callback for when a server has been added to or removed from the cluster. It wakes
/// the main thread, which restarts our server with the new cluster size.
///
/// The callback also fires if the cluster is upgraded to a version that we don't support. The
/// restart then fails, and the process exits with that error.
fn on_resized(signals: &StopSignals) -> OnResized {
    let waker = signals.waker();
    OnResized::new(move |()| waker.wake())
}
