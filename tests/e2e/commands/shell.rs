//! `mcomp shell`: each input line gets one reply with the id of the request, in order, whatever the
//! line contains and whatever happens to the servers.
//!
//! Every reply in these tests is checked: one line with a JSON object that has an id and an
//! outcome, and for errors also a kind and a message. Leaves out the contents of the memory, which
//! other tests check.

/// Servers that are killed, restored, frozen, or reply with errors.
mod faults;

/// All operations with their fields and results.
mod ops;

/// Lines that are not requests, and invalid requests.
mod rejections;

use std::fs::File;
use std::io::Write;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::Receiver;

use serde_json::{Map, Value, json};

use crate::harness::{Cluster, Setup, TIMEOUT, lines_of, wait_until};

/// Bytes of memory in each server.
const K: u64 = 64 << 10;

fn setup() -> Setup {
    Setup::new(2, "64KiB")
}

/// A shell process, which is killed when dropped. It also ends when this process dies, because its
/// input is closed.
#[derive(Debug)]
pub(crate) struct Shell {
    child: Child,
    stdin: Option<ChildStdin>,
    /// Lines of stdout, each with its newline.
    lines: Receiver<String>,
}

impl Shell {
    pub(crate) fn start(cluster: &Cluster) -> Shell {
        Shell::start_with(cluster, &[])
    }

    pub(crate) fn start_with(cluster: &Cluster, flags: &[&str]) -> Shell {
        let mut command = cluster.command(&[&["shell"], flags].concat());
        let log = File::create(cluster.dir.path().join("shell.log")).expect("a log");
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = command.spawn().expect("mcomp starts");
        let lines = lines_of(child.stdout.take().expect("piped"));
        let stdin = child.stdin.take();
        Shell {
            child,
            stdin,
            lines,
        }
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends raw bytes.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        let stdin = self.stdin.as_mut().expect("the input has not ended");
        stdin
            .write_all(bytes)
            .and_then(|()| stdin.flush())
            .expect("the shell reads on");
    }

    /// The next line of output, without its newline.
    fn line(&self) -> String {
        let line = self.lines.recv_timeout(TIMEOUT).expect("a reply");
        line.strip_suffix('\n')
            .expect("an answer ends its line")
            .to_owned()
    }

    /// The next reply.
    pub(crate) fn reply(&self) -> Value {
        parse_reply(&self.line())
    }

    /// Sends a line, and returns the reply.
    fn call_line(&mut self, line: impl AsRef<[u8]>) -> Value {
        self.send(&[line.as_ref(), b"\n"].concat());
        self.reply()
    }

    /// Sends a request with a random id, and returns the reply without the id.
    pub(crate) fn call(&mut self, mut request: Value) -> Value {
        let id = json!(fastrand::u64(..));
        request["id"] = id.clone();
        let mut reply = self.call_line(request.to_string());
        let found = reply.as_object_mut().expect("checked").remove("id");
        assert_eq!(found, Some(id), "{request} got {reply}");
        reply
    }

    /// Sends a request that must fail with this kind, and returns the error message.
    pub(crate) fn rejection(&mut self, kind: &str, request: Value) -> String {
        let reply = self.call(request.clone());
        assert_eq!(
            (&reply["outcome"], &reply["kind"]),
            (&json!("fail"), &json!(kind)),
            "{request} got {reply}"
        );
        reply["error"].as_str().expect("checked").to_owned()
    }

    /// Sends a request that must succeed.
    pub(crate) fn ok(&mut self, request: Value) -> Value {
        let reply = self.call(request.clone());
        assert_eq!(reply["outcome"], "ok", "{request} got {reply}");
        reply
    }

    /// Closes the input. The shell must end with exit code 0 and no further output.
    pub(crate) fn end(mut self) {
        self.stdin = None;
        let left: Vec<String> = self.lines.iter().collect();
        assert!(left.is_empty(), "more answers than lines: {left:?}");
        let mut status = None;
        wait_until("the shell ends with its input", || {
            status = self.child.try_wait().expect("a child can be waited for");
            status.is_some()
        });
        assert_eq!(
            status.and_then(|status| status.code()),
            Some(0),
            "the shell ends well"
        );
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Parses a reply, and checks the fields that all replies have.
fn parse_reply(line: &str) -> Value {
    let reply: Map<String, Value> =
        serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    assert!(reply.contains_key("id"), "no id: {line}");
    let is_error = match reply["outcome"].as_str() {
        Some("ok") => false,
        Some("fail" | "unknown") => true,
        _ => panic!("no outcome: {line}"),
    };
    assert_eq!(
        (reply.contains_key("kind"), reply.contains_key("error")),
        (is_error, is_error),
        "{line}"
    );
    if is_error {
        let kind = reply["kind"].as_str().expect("a word");
        assert!(
            !kind.is_empty() && kind.chars().all(|c| c.is_ascii_lowercase() || c == '_'),
            "{line}"
        );
        let message = reply["error"].as_str().expect("a message");
        assert!(
            message.len() > 10 && message.len() < 1000 && !message.contains('\n'),
            "{line}"
        );
        assert_eq!(reply.len(), 4, "an error has no other fields: {line}");
    }
    Value::Object(reply)
}
