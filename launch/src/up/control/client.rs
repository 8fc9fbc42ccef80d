//! The client end of the control socket, used by `mcomp up --restart`, `kill`, `freeze`, `thaw` and
//! `start`.

use std::io;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::{Cancellation, is_local, own_user, socket_name};

use super::line::LineStream;
use super::{ControlReply, ControlRequest, ControlResult, socket_of};
use crate::up::supervisor::STOP_TIMEOUT;
use crate::up::wait_ready::{stranded_segment, wait_for_server};
use crate::up::{LocalProcesses, command, ready_timeout};
use crate::{Console, Error};

/// Timeout for connecting to the control socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends control requests to the running `mcomp up`.
#[derive(Debug)]
pub struct ControlClient<'a> {
    config: &'a Config,
    processes: LocalProcesses<'a>,
    /// How long to wait for each reply.
    timeout: Duration,
}

/// The servers to restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhichServer {
    /// The server with this ID.
    One(u32),
    /// This machine's servers in mcomp.cfg. One of them might not be a child of `mcomp up`, for
    /// example if it was added later, and we then skip it instead of failing.
    All,
}

impl<'a> ControlClient<'a> {
    /// Creates a client that waits up to `timeout` for each reply. Fails if `config` has no server
    /// on this machine.
    pub fn new(config: &'a Config, timeout: Option<Duration>) -> Result<Self, Error> {
        let processes = LocalProcesses::find(config, is_local)?;
        // Allow twice the time that one request can take, because ours may be queued behind
        // another.
        let timeout = timeout.unwrap_or(2 * (STOP_TIMEOUT.get() + ready_timeout(&processes)));
        Ok(ControlClient {
            config,
            processes,
            timeout,
        })
    }

    /// Sends a single request and returns its result.
    pub fn request(&self, request: ControlRequest) -> Result<ControlResult, Error> {
        send_one(&mut connect(self.config)?, &request, self.timeout)
    }

    /// Restarts servers one at a time, and passes each result to `print`. Waits until a server is
    /// ready before stopping the next one.
    pub fn restart(
        &self,
        console: &dyn Console,
        servers: &[WhichServer],
        print: impl Fn(&ControlResult) -> io::Result<()>,
    ) -> Result<(), Error> {
        let mut lines = connect(self.config)?;
        for which in servers {
            let ids = match which {
                WhichServer::One(id) => &[*id],
                WhichServer::All => self.processes.server_ids(),
            };
            for &id in ids {
                if let Some(problem) = stranded_segment(self.config, id) {
                    return Err(Error::Busy(format!(
                        "server {id} was not restarted: {problem}"
                    )));
                }
                match send_one(&mut lines, &ControlRequest::Restart { id }, self.timeout) {
                    // The only usage error that a well-formed request can get is "no such child".
                    Err(Error::Caused {
                        kind: "usage",
                        text,
                        ..
                    }) if *which == WhichServer::All => {
                        console.note(&format!("mcomp up: {text}"));
                    }
                    result => {
                        print(&result?)?;
                        self.wait_until_ready(id)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Waits until a restarted server is ready. During a rolling restart, it isn't safe to stop the
    /// next server before then.
    fn wait_until_ready(&self, id: u32) -> Result<(), Error> {
        wait_for_server(self.config, id).map_err(|problem| {
            let text = format!(
                "server {id} runs, but is not ready, so the next one was not stopped: {problem}"
            );
            Error::Busy(text)
        })
    }
}

fn connect(config: &Config) -> Result<LineStream, Error> {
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
                    "this user is not running `mcomp up` for cluster {} here: {} starts it",
                    config.name(),
                    command("up", config)
                );
                Error::Unavailable(text)
            }
            io::ErrorKind::WouldBlock => {
                let text = format!(
                    "the `mcomp up` at @{name} does not accept connections: it may be frozen"
                );
                Error::Busy(text)
            }
            _ => Error::system(format_args!("connect to @{name}"), error),
        })
}

/// Sends one request and waits for the reply. If no valid reply arrives, the error says that the
/// outcome is unknown.
fn send_one(
    lines: &mut LineStream,
    request: &ControlRequest,
    timeout: Duration,
) -> Result<ControlResult, Error> {
    lines
        .send(request)
        .map_err(|error| Error::Unknown(format!("the request may not have arrived: {error}")))?;
    match lines.next(Instant::now() + timeout) {
        Ok(Some(line)) => match serde_json::from_slice(&line) {
            Ok(ControlReply::Ok(result)) => Ok(result),
            Ok(ControlReply::Fail { kind, error, exit }) => Err(Error::Caused {
                exit_code: exit,
                kind: known_kind(&kind),
                text: error,
            }),
            Err(error) => Err(Error::Unknown(format!(
                "the reply of `mcomp up` is not valid: {error}"
            ))),
        },
        Ok(None) => Err(Error::Unknown(
            "`mcomp up` exited before replying".to_owned(),
        )),
        Err(_) => {
            let after = timeout.as_secs_f64();
            Err(Error::Unknown(format!(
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
