//! `mcomp server`: runs a memory server until a signal arrives, a new process takes over, or the server has moved to
//! another machine. When a server is added to the cluster, this one restarts in the same process.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mcomp_config::{Config, format_size};
use mcomp_server::{OnGrown, OnHandover, OnMoved, ReadyWait, Server, ServerOptions};
use mcomp_shm::Opened;
use mcomp_wire::{Problem, ProblemKind};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::exposed::check_reachable;
use super::process::{StopSignals, own_id, say_ready};
use crate::exit::Exit;
use crate::flags::ServerArgs;
use crate::globals::Globals;
use crate::up::{HANDED_OVER, TAKEN_OVER};

/// Time after which the server tells that it waits for other servers.
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(3);
/// Time after which the server tells that it is not ready for any other reason.
const WAIT_FOR_MEMORY: Duration = Duration::from_secs(30);
/// Problems that do not end by themselves.
const NEEDS_HELP: [ProblemKind; 6] = [
    ProblemKind::Restoring,
    ProblemKind::MemoryLost,
    ProblemKind::LogFailed,
    ProblemKind::NoLeader,
    ProblemKind::PeerGone,
    ProblemKind::Certificate,
];

/// Time between two checks for a signal while a long request ends.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(globals: &Globals, args: &ServerArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(args.parent)?;
    let config = globals.config_of_process()?;
    let id = own_id(&config, args.id)?;
    if args.listen.is_none() {
        check_reachable(&config, &config.server(id)?.address)?;
    }
    raise_open_files();
    let (mut is_first, mut is_announced) = (true, false);
    loop {
        let (successor, moved_to) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let options = ServerOptions {
            id,
            listen: args.listen,
            op_log: args.op_log.clone(),
            takes_over: is_first && !args.no_takeover,
            serves_again: !is_first,
            on_handover: Some(on_handover(&successor, &signals)),
            on_moved: Some(on_moved(&moved_to, &signals)),
            on_grown: Some(on_grown(&signals)),
        };
        let mut server = Server::start(&config, &options)?;
        is_first = false;
        let announcement = Announcement::new(globals, &config, id, &server)?;
        let ready = server.ready_wait();
        let announcer = std::thread::Builder::new().name("ready".into());
        let announcer = announcer.spawn(move || is_announced || announcement.print(&ready))?;
        let was_signalled = signals.wait();
        if let Some(pid) = successor.get() {
            tracing::warn!(server = id, successor = pid, "stopping: another process takes over");
            let text = format!("mcomp server {id} {HANDED_OVER}{pid}");
            say_ready(globals, &text, &json!({"handed_over": id, "successor": pid}));
        }
        if let Some(to) = moved_to.get() {
            let text = format!("mcomp server {id} was replaced: it has moved to {to}");
            say_ready(globals, &text, &json!({"replaced": id, "address": to}));
        }
        let ends = was_signalled || successor.get().is_some() || moved_to.get().is_some();
        if !server.stop() {
            tracing::warn!("a connection did not end in time: the next start checks the segment");
            // The process keeps the memory until the connection ends.
            while !ends && !server.wait_for_requests(POLL_INTERVAL) {
                if signals.has_come() {
                    return Ok(Exit::DONE);
                }
            }
        }
        // The thread keeps the segment open. It ends when the server stops.
        is_announced = announcer.join().unwrap_or(true);
        drop(server);
        // `successor` is checked again, because a handover may have started since. Otherwise a server was added.
        if ends || successor.get().is_some() {
            return Ok(Exit::DONE);
        }
        match signals.again()? {
            Some(next) => signals = next,
            None => return Ok(Exit::DONE),
        }
    }
}

/// The first lines of a server on stdout.
struct Announcement {
    globals: Globals,
    /// `mcomp server 0`.
    name: String,
    /// Address, size, and whether the segment is new.
    place: String,
    fields: Value,
}

impl Announcement {
    fn new(globals: &Globals, config: &Config, id: u32, server: &Server) -> anyhow::Result<Announcement> {
        let address = config.server(id)?.address.as_str();
        let segment = segment_word(server.opened());
        let place = format!("on {address} ({}, segment {segment})", format_size(config.k()));
        let pid = std::process::id();
        let fields = json!({"id": id, "address": address, "k": config.k(), "segment": segment, "pid": pid});
        Ok(Announcement { globals: globals.clone(), name: format!("mcomp server {id}"), place, fields })
    }

    /// Prints the ready line when the server is ready. If that takes long, first prints the reason, so that scripts which
    /// start one server after the other can go on. Returns false if the server stops before it is ready.
    fn print(&self, ready: &ReadyWait) -> bool {
        let began = Instant::now();
        let mut deadline = Some(began + WAIT_FOR_OTHERS);
        loop {
            let problems = ready.until(deadline);
            let Some(problem) = problems.iter().find(|problem| problem.kind.prevents_ready()) else {
                self.say("ready", format_args!("{} ready {}", self.name, self.place));
                return true;
            };
            if problem.kind == ProblemKind::Stopping {
                return false;
            }
            let is_rebuilding = problems.iter().any(|problem| problem.kind == ProblemKind::Rebuilding);
            let needs_help = |problem: &Problem| NEEDS_HELP.contains(&problem.kind);
            let waits_for_others = !is_rebuilding && problems.iter().any(needs_help);
            deadline = Some(began + WAIT_FOR_MEMORY);
            if waits_for_others || began.elapsed() >= WAIT_FOR_MEMORY {
                self.say("not_ready", format_args!("{} runs {}, but is not ready: {problem}", self.name, self.place));
                deadline = None;
            }
        }
    }

    fn say(&self, state: &str, text: fmt::Arguments<'_>) {
        let mut fields = json!({ state: "server" });
        if let (Some(all), Some(more)) = (fields.as_object_mut(), self.fields.as_object()) {
            all.extend(more.clone());
        }
        say_ready(&self.globals, &text.to_string(), &fields);
    }
}

/// Stores the process id of the successor, and ends the wait for signals.
fn on_handover(successor: &Arc<OnceLock<u32>>, signals: &StopSignals) -> OnHandover {
    let (successor, closer) = (Arc::clone(successor), signals.closer());
    OnHandover::new(move |pid| {
        // There is only one handover.
        let _ = successor.set(pid);
        closer.close();
    })
}

/// Stores the new address of the server, and ends the wait for signals.
fn on_moved(moved_to: &Arc<OnceLock<String>>, signals: &StopSignals) -> OnMoved {
    let (moved_to, closer) = (Arc::clone(moved_to), signals.closer());
    OnMoved::new(move |address| {
        // This is called again for each applied entry.
        let _ = moved_to.set(address.to_owned());
        closer.close();
    })
}

/// Ends the wait for signals, so that the server restarts with the new number of servers.
fn on_grown(signals: &StopSignals) -> OnGrown {
    let closer = signals.closer();
    OnGrown::new(move || closer.close())
}

/// Raises the soft limit on open files to the hard limit. The usual soft limit protects programs that call select(2), and is
/// too low for the connections that mcomp.cfg allows.
fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the server prints how many connections it can serve.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

fn segment_word(opened: &Opened) -> &'static str {
    match opened {
        Opened::Created => "created",
        Opened::TakenOver { .. } => TAKEN_OVER,
    }
}
