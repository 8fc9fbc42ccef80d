//! The client end of the control socket, used by `mcomp up --restart`, `kill`, `freeze`, `thaw` and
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

/// Timeout for connecting to the control socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends control requests to the running `mcomp up`.
#[derive(Debug)]
pub(in crate::up) struct ControlClient<'a> {
    pub(in crate::up) globals: &'a Globals,
    pub(in crate::up) config: &'a Config,
    /// How long to wait for each reply.
    pub(in crate::up) timeout: Duration,
    /// The command line that starts `mcomp up`, which we suggest if it isn't running.
    pub(in crate::up) start: &'a str,
}

/// A control request, and whether the user explicitly named the process that it applies to.
#[derive(Clone, Copy, Debug)]
pub(in crate::up) struct ControlCommand {
    pub(in crate::up) request: ControlRequest,
    /// False if the request comes from expanding `all` to the servers in mcomp.cfg. Such a server
    /// might not be a child of `mcomp up`, for example if it was added later, and we then skip it
    /// instead of failing.
    pub(in crate::up) is_named: bool,
}

impl ControlClient<'_> {
    /// Sends the requests one at a time and prints each result. After a restart, waits until that
    /// server is ready before sending the next request.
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
                // The only usage error that a well-formed request can get is "no such child". The
                // user didn't name this server, so we skip it.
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

    /// Sends a single request and returns its result, without printing it.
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

    /// Waits until a restarted server is ready. During a rolling restart, it isn't safe to stop the
    /// next server before then.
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

/// Sends one request and waits for the reply. If no valid reply arrives, the error says that the
/// outcome is unknown.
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

/// Converts the error kind in a reply to a static string. A kind that this version doesn't know
/// becomes "refused".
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
