//! The controller of a named cluster. It reports its start on stdin, which is a socket to the
//! starter, and then serves the socket in the cluster's folder.

use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use mcomp_config::ScratchName;
use mcomp_process::spawn_thread;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SendFlags, send};

use super::{Description, Name, Report, Settings, State, lookup, own_network_namespace};
use crate::Error;
use crate::scratch::controller::{Controller, ControllerEvent};
use crate::scratch::driver::{self, Job, JobProcess};
use crate::scratch::lifecycle::JobEnd;
use crate::scratch::options::{Progress, ScratchOptions};
use crate::scratch_folder::{REPAIR_INTERVAL, ScratchFolder};

/// How long we pause after a failure to accept a connection, such as too many open files.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The connections that receive our reports: first the starter's, and later those of the programs
/// that wait for our stop. We never close the latter, so that their peers can wait for our exit.
static FOLLOWERS: Mutex<Vec<Arc<UnixStream>>> = Mutex::new(Vec::new());

/// The state that the main thread shares with the threads that serve the socket. The lock order is
/// `idle`, `description`, `events`, [`FOLLOWERS`].
#[derive(Default)]
struct Shared {
    description: Mutex<Description>,
    /// Where to send a request to stop, once the cluster is running.
    events: Mutex<Option<Sender<ControllerEvent>>>,
    /// The connections that haven't asked us to stop so far. If another program stops us first,
    /// they might still do so, and then need the result.
    idle: Mutex<Vec<Arc<UnixStream>>>,
}

/// Runs the cluster with this name until it is stopped, unless the name is taken. Errors go to the
/// programs that are waiting for us, because we have no other output.
pub fn serve(name: &Name, options: &ScratchOptions) -> Result<(), Error> {
    let starter = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    FOLLOWERS.lock().push(Arc::new(starter));
    let shared = Arc::new(Shared::default());
    shared.description.lock().pid = Some(std::process::id());
    shared.description.lock().network_namespace = own_network_namespace();
    let result =
        claim_and_run(name, options, &shared).unwrap_or_else(|error| Report::of_error(&error));
    let idle = shared.idle.lock();
    FOLLOWERS.lock().extend(idle.iter().cloned());
    broadcast(&result);
    // A connection that arrives from now on would get no result, so it gets no description either.
    std::mem::forget(idle);
    Ok(())
}

/// Returns our last report, once the cluster has been removed.
fn claim_and_run(
    name: &Name,
    options: &ScratchOptions,
    shared: &Arc<Shared>,
) -> Result<Report, Error> {
    let folder = ScratchFolder::random()?;
    // Until the node daemon has entered the folder, this keeps it from being cleaned up as dead.
    let presence = folder.enter()?;
    listen(name, &folder, shared)?;
    if !lookup::find(name, Some(&folder))?.is_empty() {
        return Ok(Report::Taken);
    }

    let mut controller = Controller::in_folder(options, folder)?;
    controller.show_progress = report_progress;
    controller.catch_signals()?;
    let events = controller.sender();
    spawn_thread("starter", move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = events.send(ControllerEvent::StarterGone);
    })?;
    let started = controller.start()?;
    controller.save_if_orphaned(&started);
    drop(presence);

    *shared.events.lock() = Some(controller.sender());
    let settings = Settings::in_effect(options, controller.plan())?;
    {
        let mut description = shared.description.lock();
        description.state = State::Running;
        description.settings = settings;
        description.resumed = started.resumed.clone();
        for note in &started.notes {
            broadcast(&Report::Note(note.clone()));
        }
        broadcast(&Report::Done);
        FOLLOWERS.lock().clear();
    }
    let failures = driver::run(&mut controller, &started, &mut NoJob(shared));
    shared.description.lock().state = State::Stopping;
    failures?.into_result()?;
    Ok(Report::Done)
}

/// Starts to serve the socket that claims our name.
fn listen(name: &Name, folder: &ScratchFolder, shared: &Arc<Shared>) -> Result<(), Error> {
    let own = ScratchName {
        name: name.0.clone(),
        cluster: folder.cluster().to_owned(),
    };
    let path = own.socket();
    let listener = bind(&path)
        .map_err(|error| Error::system(format_args!("listen at {}", path.display()), error))?;
    let shared = Arc::clone(shared);
    spawn_thread("listener", move || accept_all(listener, &own, &shared))?;
    Ok(())
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn accept_all(mut listener: UnixListener, own: &ScratchName, shared: &Arc<Shared>) {
    // The node daemon recreates a deleted folder, and the name is free until we follow suit.
    let interval = Timespec::try_from(REPAIR_INTERVAL / 4).expect("the interval is short");
    loop {
        let _ = poll(
            &mut [PollFd::new(&listener, PollFlags::IN)],
            Some(&interval),
        );
        match listener.accept() {
            Ok((connection, _)) => {
                let shared = Arc::clone(shared);
                let connection = Arc::new(connection);
                shared.describe_to(&connection);
                let _ = spawn_thread("connection", move || shared.await_request(&connection));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => std::thread::sleep(ACCEPT_DELAY),
        }
        let is_running = shared.description.lock().state == State::Running;
        if is_running
            && own.is_missing()
            && let Ok(new) = bind(&own.socket())
        {
            listener = new;
        }
    }
}

impl Shared {
    fn describe_to(&self, connection: &Arc<UnixStream>) {
        let description = self.description.lock().clone();
        let mut idle = self.idle.lock();
        send_report(connection, &Report::Description(description));
        idle.push(Arc::clone(connection));
    }

    /// Waits until the peer asks us to stop, or disconnects.
    fn await_request(&self, connection: &Arc<UnixStream>) {
        let wants_stop = (&**connection).read_exact(&mut [0]).is_ok();
        let mut idle = self.idle.lock();
        idle.retain(|other| !Arc::ptr_eq(other, connection));
        if !wants_stop {
            return;
        }
        let mut description = self.description.lock();
        if let Some(events) = &*self.events.lock() {
            description.state = State::Stopping;
            FOLLOWERS.lock().push(Arc::clone(connection));
            let _ = events.send(ControllerEvent::JobEnded(JobEnd::Idle));
        }
    }
}

/// Stands in for the job that a named cluster doesn't have.
struct NoJob<'a>(&'a Shared);

impl Job for NoJob<'_> {
    fn process(&self) -> JobProcess {
        JobProcess::None
    }

    fn tell(&mut self, text: &str) {
        broadcast(&Report::Note(text.to_owned()));
    }

    fn warn(&mut self, text: &str) {
        self.0.description.lock().warning = Some(text.to_owned());
        broadcast(&Report::Warning(text.to_owned()));
    }

    fn on_saved(&mut self) {
        self.0.description.lock().warning = None;
    }

    fn on_end(&mut self) {
        self.0.description.lock().state = State::Stopping;
    }
}

fn report_progress(progress: Option<Progress>) {
    let step = progress.map(|step| (step.step.to_owned(), step.done, step.total));
    for follower in FOLLOWERS.lock().iter() {
        // A paused follower's socket must keep room for our result. A Unix socket only counts as
        // writable while it is three quarters empty.
        let mut events = [PollFd::new(follower, PollFlags::OUT)];
        if poll(&mut events, Some(&Timespec::default())) == Ok(1) {
            send_report(follower, &Report::Progress(step.clone()));
        }
    }
}

fn broadcast(report: &Report) {
    for follower in FOLLOWERS.lock().iter() {
        send_report(follower, report);
    }
}

/// Never blocks, because the peer might be paused. It might also be gone, so we ignore errors.
fn send_report(connection: &UnixStream, report: &Report) {
    if let Ok(mut line) = serde_json::to_vec(report) {
        line.push(b'\n');
        let _ = send(connection, &line, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}
