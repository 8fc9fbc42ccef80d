//! Target for lines of `mcomp shell`. `mcomp` is a program without a library, so its parser is
//! compiled here from the same sources.

#[path = "../../../cli/src/shell/error.rs"]
mod error;
#[path = "../../../cli/src/shell/fields.rs"]
mod fields;
#[path = "../../../cli/src/shell/line.rs"]
mod line;
#[path = "../../../cli/src/shell/ops.rs"]
mod ops;
#[path = "../../../cli/src/shell/request.rs"]
mod request;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::Place;
use serde_json::{Value, json};

use crate::Seed;
use error::RequestError;
use line::{LINE_LEN_MAX, Line, LineReader};
use request::{MemoryChange, ShellRequest};

/// Input of the shell. The id of each line is valid JSON without line breaks. A valid request has
/// the same meaning when it is written again, and an invalid one has an error with a text.
pub fn shell_line(data: &[u8]) {
    let expected = data
        .strip_suffix(b"\n")
        .unwrap_or(data)
        .split(|byte| *byte == b'\n');
    let mut lines = LineReader::new(data);
    for text in expected.filter(|_| !data.is_empty()) {
        let line = lines
            .next()
            .expect("a slice is read without errors")
            .expect("a line");
        assert_eq!(line, Line::Complete(text));
        check_line(text);
    }
    assert_eq!(lines.next().expect("a slice is read without errors"), None);
}

fn check_line(text: &[u8]) {
    let (id, request) = ShellRequest::parse(Line::Complete(text));
    assert!(serde_json::from_str::<Value>(id.get()).is_ok(), "{id}");
    assert!(
        !id.get().contains(['\n', '\r']),
        "the id {:?} breaks the line of the reply",
        id.get()
    );
    match request {
        Ok(request) => {
            let (_, again) = ShellRequest::parse(Line::Complete(&written(&request)));
            assert_eq!(again.expect("a parsed request can be written"), request);
        }
        Err(RequestError { kind, text }) => {
            assert!(
                matches!(kind, "usage" | "too_large") && !text.is_empty(),
                "{kind}: {text}"
            );
        }
    }
}

/// Writes a request as a line.
fn written(request: &ShellRequest) -> Vec<u8> {
    let value = match request {
        ShellRequest::Read { addr, len } => json!({"op": "read", "addr": place(addr), "len": len}),
        ShellRequest::Checksum { addr, len } => {
            json!({"op": "checksum", "addr": place(addr), "len": len})
        }
        ShellRequest::Change { change, fence } => {
            let mut line = line_of(change);
            line["fence"] =
                json!(fence.map(|fence| json!({"id": fence.id, "number": fence.number})));
            line
        }
        ShellRequest::Status => json!({"op": "status"}),
        ShellRequest::Snapshot {
            incremental,
            temporary,
        } => {
            json!({"op": "snapshot", "incremental": incremental, "temporary": temporary})
        }
        ShellRequest::Alloc {
            size,
            name,
            lease_ms,
        } => {
            json!({"op": "alloc", "size": size, "name": name, "lease_ms": lease_ms})
        }
        ShellRequest::Free { addr } => json!({"op": "free", "addr": place(addr)}),
        ShellRequest::Realloc { addr, size } => {
            json!({"op": "realloc", "addr": place(addr), "size": size})
        }
        ShellRequest::Ls => json!({"op": "ls"}),
        ShellRequest::Stat { addr } => json!({"op": "stat", "addr": addr.as_ref().map(place)}),
        ShellRequest::Renew { lease, lease_ms } => {
            json!({"op": "renew", "lease": lease, "lease_ms": lease_ms})
        }
        ShellRequest::Release { lease } => json!({"op": "release", "lease": lease}),
        ShellRequest::Lock { name, wait_ms } => {
            json!({"op": "lock", "name": name, "wait_ms": wait_ms})
        }
        ShellRequest::Unlock { name } => json!({"op": "unlock", "name": name}),
        ShellRequest::Help => json!({"op": "help"}),
    };
    value.to_string().into_bytes()
}

/// Writes a change as a line, without its fencing token.
fn line_of(change: &MemoryChange) -> Value {
    match change {
        MemoryChange::Write { addr, data } => {
            assert!(data.len() <= LINE_LEN_MAX);
            json!({"op": "write", "addr": place(addr), "data": STANDARD.encode(data)})
        }
        MemoryChange::Fill { addr, len, byte } => {
            json!({"op": "fill", "addr": place(addr), "len": len, "byte": byte})
        }
        MemoryChange::Copy { from, to, len } => {
            json!({"op": "copy", "from": place(from), "to": place(to), "len": len})
        }
        MemoryChange::Cas { addr, old, new } => {
            json!({"op": "cas", "addr": place(addr), "old": old, "new": new})
        }
        MemoryChange::Add { addr, delta } => {
            json!({"op": "add", "addr": place(addr), "delta": delta})
        }
        MemoryChange::Swap { addr, new } => json!({"op": "swap", "addr": place(addr), "new": new}),
    }
}

fn place(place: &Place) -> Value {
    match place {
        Place::Addr(addr) => json!(addr),
        Place::Named {
            name,
            from,
            to: None,
        } => json!(format!("{name}+{from}")),
        Place::Named {
            name,
            from,
            to: Some(to),
        } => json!(format!("{name}[{from}:{to}]")),
    }
}

/// The seeds of [`shell_line`].
pub fn shell_line_seeds() -> Vec<Seed> {
    let lines = [
        (
            "read",
            r#"{"id":1,"op":"read","addr":4096,"len":8}"#.to_owned(),
        ),
        (
            "read_name",
            r#"{"op":"read","addr":"results[4:0x10]"}"#.to_owned(),
        ),
        (
            "copy_names",
            r#"{"op":"copy","from":"a/b+4KiB","to":"_c","len":3}"#.to_owned(),
        ),
        ("stat", r#"{"op":"stat","addr":null}"#.to_owned()),
        (
            "write_text",
            r#"{"id":"a","op":"write","addr":1,"text":"\u00e9\n"}"#.to_owned(),
        ),
        (
            "write_data",
            r#"{"op":"write","addr":1,"data":"AP8=","fence":null}"#.to_owned(),
        ),
        (
            "fill",
            r#"{"id":null,"op":"fill","addr":1,"len":2,"byte":255}"#.to_owned(),
        ),
        (
            "copy",
            r#"{"id":[1,{"x":1.5}],"op":"copy","from":1,"to":2,"len":3}"#.to_owned(),
        ),
        (
            "checksum",
            r#"{"op":"checksum","addr":1,"len":2}"#.to_owned(),
        ),
        (
            "cas",
            r#"{"op":"cas","addr":8,"old":0,"new":18446744073709551615}"#.to_owned(),
        ),
        (
            "add",
            r#"{"id":18446744073709551616,"op":"add","addr":8,"delta":-1}"#.to_owned(),
        ),
        (
            "swap",
            r#"{"id":1e3,"op":"swap","addr":8,"new":1}"#.to_owned(),
        ),
        (
            "snapshot",
            r#"{"op":"snapshot","incremental":true}"#.to_owned(),
        ),
        (
            "two_lines",
            "{\"op\":\"status\"}\n\n{\"op\":\"lock\",\"name\":\"x\"}\n".to_owned(),
        ),
        ("no_op", r#"{"id":7,"op":"frobnicate"}"#.to_owned()),
        ("byte_order_mark", "\u{feff}{}".to_owned()),
        ("nested", "[".repeat(500)),
        (
            "id_in_lines",
            "{\"id\":[1.5,\r2],\"op\":\"status\"}".to_owned(),
        ),
    ];
    lines.map(|(name, line)| (name, line.into_bytes())).to_vec()
}
