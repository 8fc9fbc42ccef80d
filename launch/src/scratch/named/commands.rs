//! Starts, joins and stops a named cluster, on behalf of a program that isn't its controller.

use std::ffi::CString;
use std::io::{self, BufReader, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::is_exposed_folder;
use mcomp_process::spawn_detached;

use super::lookup::{self, Entry};
use super::{Name, Report, Settings, State};
use crate::scratch::options::{Progress, ScratchOptions, ShowProgress};
use crate::scratch_folder::ScratchFolder;
use crate::{Error, arguments};

/// Runs the controller outside of the caller's working folder. The ignored signals are inherited by
/// all of the cluster's processes. That includes SIGHUP, because systemd sends it right after the
/// SIGTERM that ends a login session, and it would make the node daemon discard the memory.
///
/// We unset `$MCOMP_CONFIG`, because the caller might be a job with a scratch cluster of its own.
/// That cluster would take the controller for one of the job's processes, and wait for it to exit.
const CONTROLLER_SCRIPT: &str = concat!(
    r#"trap "" HUP INT USR1 USR2; unset MCOMP_CONFIG MCOMP_SEEDS MCOMP_FENCE; "#,
    r#"case $TMPDIR in ""|/*) ;; *) TMPDIR=$PWD/$TMPDIR;; esac; "#,
    r#"cd / && exec "$0" "$@""#
);

/// The range of the delay before we look at a name again, which is random to break ties.
const POLL_INTERVAL_MS: std::ops::Range<u64> = 10..100;
/// After this long, we tell the user what we are waiting for.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// How long we wait for a controller that doesn't reply.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Shows the user what a named cluster is doing.
#[derive(Clone, Copy)]
pub struct Observer<'a> {
    /// Shows a message.
    pub tell: &'a dyn Fn(&str),
    /// Shows a message even to a user who has passed `--quiet`.
    pub warn: &'a dyn Fn(&str),
    /// As in [`ScratchOptions::show_progress`].
    pub show_progress: Option<ShowProgress>,
}

/// Returns the running cluster with this name, which we start if necessary. Fails if `options`
/// contradict those of its start.
pub fn start_or_join(
    name: &Name,
    options: &ScratchOptions,
    observer: Observer<'_>,
) -> Result<Entry, Error> {
    let settings = Settings::given(options)?;
    let mut wait = Wait::new(name, observer);
    loop {
        let entries = lookup::find(name, None)?;
        if entries.is_empty() {
            if try_start(name, &settings, &options.sections, observer)? {
                return join(name, observer);
            }
            sleep_briefly();
        } else if let Some(entry) = wait.until_running(entries)? {
            check_settings(&entry, &settings)?;
            return Ok(entry);
        }
    }
}

/// Returns the running cluster with this name. We wait for one that is starting.
pub fn join(name: &Name, observer: Observer<'_>) -> Result<Entry, Error> {
    let mut wait = Wait::new(name, observer);
    loop {
        let mut entries = lookup::find(name, None)?;
        let is_stopping = |entry: &mut Entry| entry.description.state == State::Stopping;
        let stopping = entries.extract_if(.., is_stopping).last();
        if entries.is_empty() {
            return Err(stopping.map_or_else(|| not_running(name), |entry| still_stopping(&entry)));
        }
        if let Some(entry) = wait.until_running(entries)? {
            return Ok(entry);
        }
    }
}

/// Stops the cluster with this name, and waits until it has saved its memory and cleaned up.
///
/// With `only`, we spare any cluster whose [`Entry::cluster`] differs, and it is no error if the
/// wanted one has ended already.
pub fn stop(name: &Name, only: Option<&str>, observer: Observer<'_>) -> Result<(), Error> {
    let mut wait = Wait::new(name, observer);
    let mut was_killed = false;
    loop {
        let mut entries = lookup::find(name, None)?;
        entries.retain(|entry| only.is_none_or(|only| entry.cluster == only));
        let Some(mut entry) = entries.into_iter().next() else {
            break;
        };
        let state = entry.description.state;
        match entry.connection.take() {
            Some(connection) if state != State::Starting => {
                if let Some(warning) = &entry.description.warning {
                    (observer.warn)(warning);
                }
                return request_stop(name, connection, observer);
            }
            _ => was_killed = state == State::Stopping,
        }
        wait.pause_for(&entry)?;
    }
    if was_killed {
        return Err(controller_killed(name));
    }
    let Some(cluster) = only else {
        return Err(not_running(name));
    };
    if let Some(folder) = ScratchFolder::of(cluster)
        && is_exposed_folder(folder.path())
    {
        let folder = folder.path().display();
        return Err(Error::Unavailable(format!(
            "cannot stop the cluster \"{name}\", because other users can write to {folder}: if you \
             have changed that mode yourself, run `chmod 700 {folder}` and try again"
        )));
    }
    (observer.tell)(&format!(
        "the cluster \"{name}\" had already ended, so this call has saved nothing"
    ));
    Ok(())
}

/// Starts a controller, and waits until its cluster is running. Returns false if it has found the
/// name taken. If we exit before either, the controller cancels its start.
fn try_start(
    name: &Name,
    settings: &Settings,
    sections: &str,
    observer: Observer<'_>,
) -> Result<bool, Error> {
    let failure = |error| Error::system("start the cluster's controller", error);
    let mut flags = vec![format!("--name={name}"), "--controller".to_owned()];
    flags.extend(settings.flags());
    flags.push(format!("--sections={sections}"));
    let connection = spawn_controller(flags).map_err(failure)?;
    match follow(&mut BufReader::new(connection), observer)? {
        Some(Report::Taken) => Ok(false),
        Some(_) => {
            (observer.tell)(&format!(
                "the cluster \"{name}\" stays until you call its stop() or run `mcomp scratch \
                 --stop {name}`"
            ));
            Ok(true)
        }
        None => Err(Error::Unavailable(format!(
            "the cluster \"{name}\" did not start: its controller was killed"
        ))),
    }
}

fn spawn_controller(flags: Vec<String>) -> io::Result<UnixStream> {
    let program = arguments::executable()?.into_os_string().into_vec();
    let mut words = vec![c"-c".to_owned(), CString::new(CONTROLLER_SCRIPT)?];
    words.push(CString::new(program)?);
    words.push(c"scratch".to_owned());
    for flag in flags {
        words.push(CString::new(flag)?);
    }
    let words: Vec<_> = words.iter().map(CString::as_c_str).collect();
    let (near, far) = UnixStream::pair()?;
    spawn_detached("/bin/sh".as_ref(), &words, far.as_fd())?;
    Ok(near)
}

fn request_stop(
    name: &Name,
    mut connection: BufReader<UnixStream>,
    observer: Observer<'_>,
) -> Result<(), Error> {
    connection.get_ref().set_read_timeout(None)?;
    // If this fails, the controller has just exited, and might have left its result for us.
    let _ = connection.get_ref().write_all(b"\n");
    let result = follow(&mut connection, observer);
    // The stream ends when the controller exits.
    let _ = io::copy(&mut connection, &mut io::sink());
    match result? {
        Some(_) => Ok(()),
        None => Err(controller_killed(name)),
    }
}

/// Shows a controller's reports, and returns the one that ends its start or its stop. Returns
/// `None` if the controller exits before that.
fn follow(
    connection: &mut BufReader<UnixStream>,
    observer: Observer<'_>,
) -> Result<Option<Report>, Error> {
    let show_progress = observer.show_progress.unwrap_or(|_| {});
    loop {
        let report = match Report::read(connection) {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => None,
            read => read?,
        };
        if let Some(Report::Progress(Some((step, done, total)))) = &report {
            show_progress(Progress::of_step(step, *done, *total));
            continue;
        }
        show_progress(None);
        match report {
            Some(Report::Note(text)) => (observer.tell)(&text),
            Some(Report::Warning(text)) => (observer.warn)(&text),
            Some(Report::Progress(_) | Report::Description(_)) => {}
            Some(Report::Failed {
                exit_code,
                kind,
                text,
            }) => {
                return Err(Error::Caused {
                    exit_code,
                    kind: kind.leak(),
                    text,
                });
            }
            Some(Report::Taken | Report::Done) | None => return Ok(report),
        }
    }
}

fn check_settings(entry: &Entry, wanted: &Settings) -> Result<(), Error> {
    let contradictions = wanted.contradictions(&entry.description.settings);
    if contradictions.is_empty() {
        return Ok(());
    }
    let name = &entry.name;
    Err(Error::Usage(format!(
        "the cluster \"{name}\" is running with {}: omit these options to join it, choose another \
         name, or stop it first with `mcomp scratch --stop {name}`",
        contradictions.join(", and ")
    )))
}

fn not_running(name: &Name) -> Error {
    let mut others = Vec::new();
    for entry in lookup::list().unwrap_or_default() {
        if entry.description.state == State::Running {
            others.push(format!("{:?}", entry.name));
        }
    }
    let only = if others.is_empty() {
        String::new()
    } else {
        format!(", only {}", others.join(" and "))
    };
    Error::Unavailable(format!(
        "you have no running cluster \"{name}\" on this machine{only}: \
         mcomp.scratch(name=\"{name}\") or `mcomp scratch --name {name}` starts it, but empty \
         unless you give it a folder to resume from"
    ))
}

fn still_stopping(entry: &Entry) -> Error {
    Error::Unavailable(format!(
        "the cluster \"{}\" has not finished its stop: {}",
        entry.name,
        explain_stop(entry)
    ))
}

/// A stop can take any time, as on a full disk. The user might then want to copy a result, or to
/// remove what doesn't fit.
fn explain_stop(entry: &Entry) -> String {
    let reason = match (&entry.description.warning, entry.description.pid) {
        (Some(warning), _) => warning,
        (None, Some(_)) => "it is saving its memory or cleaning up",
        (None, None) => "its controller was killed, and its node daemon is trying to save",
    };
    let config = entry.config.display();
    format!(
        "{reason}. Meanwhile, mcomp.connect(\"{config}\") or `mcomp --config {config}` reaches \
         its data"
    )
}

fn controller_killed(name: &Name) -> Error {
    Error::Unknown(format!(
        "the controller of the cluster \"{name}\" was killed, so its last changes might not be \
         saved: if it has a snapshot folder, its node daemon tries to save there"
    ))
}

fn sleep_briefly() {
    thread::sleep(Duration::from_millis(fastrand::u64(POLL_INTERVAL_MS)));
}

/// A wait for a cluster to finish starting or stopping. Both can take any time.
struct Wait<'a> {
    name: &'a Name,
    observer: Observer<'a>,
    /// The state that we have last seen, and since when.
    state: Option<(State, Instant)>,
    last_message: Option<String>,
}

impl<'a> Wait<'a> {
    fn new(name: &'a Name, observer: Observer<'a>) -> Wait<'a> {
        Wait {
            name,
            observer,
            state: None,
            last_message: None,
        }
    }

    /// Returns the one of `entries` that is running. Otherwise pauses, and returns `None`.
    fn until_running(&mut self, mut entries: Vec<Entry>) -> Result<Option<Entry>, Error> {
        let is_running = |entry: &mut Entry| entry.description.state == State::Running;
        let mut running: Vec<Entry> = entries.extract_if(.., is_running).collect();
        // This takes a start in the second after the first cluster's folder was deleted.
        if running.len() > 1 {
            return Err(Error::Busy(format!(
                "several clusters have the name \"{}\": see `mcomp scratch --list`, and end all \
                 but one with `kill PID`",
                self.name
            )));
        }
        let Some(entry) = running.pop() else {
            self.pause_for(&entries[0])?;
            return Ok(None);
        };
        if entry.description.is_in_other_network() {
            return Err(Error::Unavailable(format!(
                "the servers of the cluster \"{}\" are in another network namespace, such as that \
                 of another container: share their network, or choose another name",
                self.name
            )));
        }
        if let Some(warning) = &entry.description.warning {
            (self.observer.warn)(warning);
        }
        Ok(Some(entry))
    }

    fn pause_for(&mut self, entry: &Entry) -> Result<(), Error> {
        let name = self.name;
        let state = entry.description.state;
        self.state.take_if(|(seen, _)| *seen != state);
        let (_, since) = *self.state.get_or_insert((state, Instant::now()));
        if state == State::Unresponsive && since.elapsed() > UNRESPONSIVE_TIMEOUT {
            return Err(Error::Busy(format!(
                "the controller of the cluster \"{name}\" does not reply: if it is paused, \
                 continue it with `pkill -CONT -f -- '--name={name} --controller'`"
            )));
        }
        let mut message = format!("waiting for the cluster \"{name}\", which is {state}");
        if state == State::Stopping {
            message += &format!(": {}", explain_stop(entry));
        } else if let Some(warning) = &entry.description.warning {
            message += &format!(": {warning}");
        }
        if since.elapsed() > QUIET_TIME && self.last_message.as_ref() != Some(&message) {
            (self.observer.tell)(&message);
            self.last_message = Some(message);
        }
        sleep_briefly();
        Ok(())
    }
}
