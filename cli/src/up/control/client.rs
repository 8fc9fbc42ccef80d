//! The client of the control socket, for `mcomp up --restart`, `kill`, `freeze`, `thaw` and
//! `start`.

use std::io;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::{Cancellation, own_user, socket_name};

use super::line::LineStream;
use super::{ControlReply, ControlRequest, ControlResult, socket_of};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output;
use crate::up::wait_ready::{stranded_segment, wait_for_server};

/// Time limit for the connection, which is on this machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Client of the running `mcomp up`.
#[derive(Debug)]
pub(in crate::up) struct ControlClient<'a> {
    pub(in crate::up) globals: &'a Globals,
    pub(in crate::up) config: &'a Config,
    /// Time limit for each request.
    pub(in crate::up) timeout: Duration,
    /// The command that starts `mcomp up`.
    pub(in crate::up) start: &'a str,
}

/// A request, and whether the user named the process.
#[derive(Clone, Copy, Debug)]
pub(in crate::up) struct ControlCommand {
    pub(in crate::up) request: ControlRequest,
    /// If false, the process is from mcomp.cfg. It may not be a child of `mcomp up`, such as a
    /// server that was added, and is skipped then.
    pub(in crate::up) is_named: bool,
}

impl ControlClient<'_> {
    /// Sends requests one after the other, and prints their results.
    pub(in crate::up) fn send(&self, commands: &[ControlCommand]) -> anyhow::Result<Exit> {
        let mut lines = connect(self.config, self.start)?;
        for ControlCommand { request, is_named } in commands {
            if let ControlRequest::Restart { id } = request
                && let Some(problem) = stranded_segment(self.config, *id)
            {
                let text = format!("server {id} was not restarted: {problem}");
                return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
            }
            match send_one(&mut lines, request, self.timeout)? {
                ControlReply::Ok(result) => {
                    print(self.globals, &result)?;
                    if let ControlResult::Restarted(restarted) = result {
                        self.wait_until_ready(restarted.id)?;
                    }
                }
                // The only usage error of such a request is that there is no such child.
                ControlReply::Fail { kind, error, .. } if !is_named && kind == "usage" => {
                    self.globals.note(format_args!("mcomp up: {error}"));
                }
                ControlReply::Fail { kind, error, exit } => {
                    return Err(
                        CliError::new(Exit::from_code(exit), known_kind(&kind), error).into(),
                    );
                }
            }
        }
        Ok(Exit::DONE)
    }

    /// Sends one request, and returns its result.
    pub(in crate::up) fn request(
        &self,
        request: ControlRequest,
    ) -> Result<ControlResult, CliError> {
        match send_one(
            &mut connect(self.config, self.start)?,
            &request,
            self.timeout,
        )? {
            ControlReply::Ok(result) => Ok(result),
            ControlReply::Fail { kind, error, exit } => Err(CliError::new(
                Exit::from_code(exit),
                known_kind(&kind),
                error,
            )),
        }
    }

    /// The next server may be stopped only when this one is ready.
    fn wait_until_ready(&self, id: u32) -> Result<(), CliError> {
        wait_for_server(self.config, id).map_err(|problem| {
            let text = format!(
                "server {id} runs, but is not ready, so the next one was not stopped: {problem}"
            );
            CliError::new(Exit::TRY_AGAIN, "busy", text)
        })
    }
}

fn connect(config: &Config, start: &str) -> Result<LineStream, CliError> {
    let name = socket_of(config);
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let connected = socket_name::connect(
        &name,
        |user| user == own_user(),
        deadline,
        &Cancellation::default(),
    );
    connected
        .map(LineStream::new)
        .map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => {
                let text = format!(
                    "this user is not running `mcomp up` for cluster {} here: {start} starts it",
                    config.name()
                );
                CliError::new(Exit::UNAVAILABLE, "unavailable", text)
            }
            io::ErrorKind::WouldBlock => {
                let text = format!(
                    "the `mcomp up` at @{name} does not accept connections: it may be frozen"
                );
                CliError::new(Exit::TRY_AGAIN, "busy", text)
            }
            _ => CliError::io(format_args!("connect to @{name}"), &error),
        })
}

/// Sends one request. Without a reply, its outcome is unknown.
fn send_one(
    lines: &mut LineStream,
    request: &ControlRequest,
    timeout: Duration,
) -> Result<ControlReply, CliError> {
    let unknown = |text: String| CliError::new(Exit::UNKNOWN, "unknown", text);
    lines
        .send(request)
        .map_err(|error| unknown(format!("the request may not have arrived: {error}")))?;
    match lines.next(Instant::now() + timeout) {
        Ok(Some(line)) => serde_json::from_slice(&line)
            .map_err(|error| unknown(format!("the reply of `mcomp up` is not valid: {error}"))),
        Ok(None) => Err(unknown("`mcomp up` exited before replying".to_owned())),
        Err(_) => {
            let after = timeout.as_secs_f64();
            Err(unknown(format!(
                "`mcomp up` did not reply within {after} s: check the processes with `mcomp \
                 status`"
            )))
        }
    }
}

/// The stable word of a reply, if this version knows it.
fn known_kind(kind: &str) -> &'static str {
    const KINDS: [&str; 7] = [
        "usage",
        "busy",
        "io",
        "start",
        "unavailable",
        "interrupted",
        "denied",
    ];
    KINDS
        .into_iter()
        .find(|known| *known == kind)
        .unwrap_or("refused")
}

fn print(globals: &Globals, result: &ControlResult) -> io::Result<()> {
    if globals.json {
        output::ok(result)
    } else {
        output::line(result)
    }
}
