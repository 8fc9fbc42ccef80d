//! The server end of the control socket: a thread that forwards requests to the main thread, which
//! owns the children.
//!
//! It serves one connection at a time, since requests are executed sequentially anyway. That also
//! means that clients can't make us spawn threads.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::{Endpoint, Listener, PeerProcess, Stream};
use mcomp_process::spawn_thread;

use super::line::LineStream;
use super::{ControlReply, ControlRequest, PendingControl, socket_of};
use crate::Error;
use crate::up::events::ProcessEvent;

/// How long a client has to send its next request before we close the connection.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to back off after `accept` fails, for example because we ran out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The listening control socket. Dropping this stops accepting connections. A connection that is
/// already open lasts until its client closes it or times out.
#[derive(Debug)]
pub(in crate::up) struct ControlServer {
    listener: Arc<Listener>,
}

impl ControlServer {
    /// Binds the control socket and starts the thread that serves it. Each request is sent to
    /// `events`.
    pub(in crate::up) fn open(
        config: &Config,
        events: Sender<ProcessEvent>,
    ) -> io::Result<ControlServer> {
        let listener = Arc::new(Listener::bind(&Endpoint::Unix(socket_of(config)))?);
        let server = ControlServer {
            listener: Arc::clone(&listener),
        };
        let accept = move || {
            while !listener.is_closed() {
                match listener.accept() {
                    // An error affects only this connection, so we ignore it and accept the next.
                    Ok(stream) => drop(serve(stream, &events, LINE_TIMEOUT)),
                    Err(_) => thread::sleep(ACCEPT_RETRY_DELAY),
                }
            }
        };
        spawn_thread("control", accept)?;
        Ok(server)
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        self.listener.close();
    }
}

/// Serves the requests on one connection until it is closed. Rejects clients that run as another
/// user.
fn serve(stream: Stream, events: &Sender<ProcessEvent>, line_timeout: Duration) -> io::Result<()> {
    let peer = PeerProcess::of(&stream)?;
    let mut lines = LineStream::new(stream);
    if !peer.is_own_user() {
        let text = format!("this `mcomp up` does not belong to user {}", peer.user);
        return lines.send(&ControlReply::fail(&Error::Denied(text)));
    }
    loop {
        let line = match lines.next(Instant::now() + line_timeout) {
            Ok(Some(line)) => line,
            Ok(None) => return Ok(()),
            Err(error) => {
                return lines.send(&ControlReply::fail(&Error::Usage(error.to_string())));
            }
        };
        let reply = match serde_json::from_slice(&line) {
            Ok(request) => execute(request, events),
            Err(error) => {
                ControlReply::fail(&Error::Usage(format!("the request is not valid: {error}")))
            }
        };
        lines.send(&reply)?;
    }
}

/// Hands a request to the main thread, which owns the children, and waits for the reply.
fn execute(request: ControlRequest, events: &Sender<ProcessEvent>) -> ControlReply {
    let (sender, reply) = sync_channel(1);
    let _ = events.send(ProcessEvent::Control(PendingControl { request, sender }));
    let stopping = || ControlReply::fail(&Error::Unavailable("this `mcomp up` is stopping".into()));
    reply.recv().unwrap_or_else(|_| stopping())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;
    use std::sync::mpsc::channel;

    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    /// Replies to `lines`. Requests with an id below 10 are answered, the others are dropped.
    fn replies(lines: &str) -> Vec<String> {
        let (near, mut far) = UnixStream::pair().unwrap();
        let (events, received) = channel();
        let server = thread::spawn(move || serve(Stream::from(near), &events, TIMEOUT));
        let owner = thread::spawn(move || {
            for event in received {
                let ProcessEvent::Control(pending) = event else {
                    panic!("{event:?}")
                };
                let ControlRequest::Restart { id } = pending.request else {
                    panic!("{pending:?}")
                };
                if id < 10 {
                    pending.reply(ControlReply::fail(&Error::Busy(format!("request {id}"))));
                }
            }
        });
        far.write_all(lines.as_bytes()).unwrap();
        far.shutdown(std::net::Shutdown::Write).unwrap();
        let replies = BufReader::new(far).lines().map(Result::unwrap).collect();
        let _ = server.join().unwrap();
        owner.join().unwrap();
        replies
    }

    #[test]
    fn each_line_has_a_reply_in_order() {
        let replies =
            replies("{\"op\":\"restart\",\"id\":1}\nnonsense\n{\"op\":\"restart\",\"id\":2}\n");
        assert_eq!(replies.len(), 3);
        let parts = ["request 1", "the request is not valid", "request 2"];
        assert!(
            replies
                .iter()
                .zip(parts)
                .all(|(reply, part)| reply.contains(part)),
            "{replies:?}"
        );
    }

    #[test]
    fn dropped_request_gets_an_error() {
        let replies = replies("{\"op\":\"restart\",\"id\":10}\n");
        assert!(
            replies.len() == 1 && replies[0].contains("is stopping"),
            "{replies:?}"
        );
    }

    #[test]
    fn endless_line_is_rejected() {
        let replies = replies(&"x".repeat(super::super::line::LINE_BYTES_MAX + 1));
        assert!(
            replies.len() == 1 && replies[0].contains("too long"),
            "{replies:?}"
        );
    }
}
