//! Parses a line of JSON into a typed shell request.
//!
//! Parsing is strict: a request with a missing, unknown or malformed field is rejected, so that a
//! typo can never modify memory in an unintended way.

use mcomp_client::Place;
use mcomp_client::meta::Fence;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::error::RequestError;
use super::fields::{RequestFields, shown};
use super::line::{LINE_LEN_MAX, Line};
use super::ops::{self, OPERATIONS};

const NO_OBJECT: &str = "a request is a JSON object, such as {\"op\":\"status\"}";

/// The UTF-8 byte order mark, which some editors put at the start of a file.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A validated shell request, ready to run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ShellRequest {
    /// Reads `len` bytes. If `len` is `None`, reads to the end of the named allocation or slice.
    Read {
        addr: Place,
        len: Option<u64>,
    },
    /// Computes a CRC-32 over `len` bytes. If `len` is `None`, covers the rest of the named
    /// allocation or slice.
    Checksum {
        addr: Place,
        len: Option<u64>,
    },
    Change {
        change: MemoryChange,
        fence: Option<Fence>,
    },
    Alloc {
        size: u64,
        name: Option<String>,
        lease_ms: Option<u64>,
    },
    Realloc {
        addr: Place,
        size: u64,
    },
    Ls,
    /// Describes the allocation at `addr`, or the cluster's overall memory usage if `addr` is
    /// `None`.
    Stat {
        addr: Option<Place>,
    },
    Free {
        addr: Place,
    },
    Renew {
        lease: Uuid,
        lease_ms: u64,
    },
    Release {
        lease: Uuid,
    },
    Lock {
        name: String,
        wait_ms: u64,
    },
    Unlock {
        name: String,
    },
    Snapshot {
        incremental: bool,
        temporary: bool,
    },
    Status,
    Help,
}

/// A request that modifies memory, and can therefore carry a fencing token.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MemoryChange {
    Write { addr: Place, data: Vec<u8> },
    Fill { addr: Place, len: u64, byte: u8 },
    Copy { from: Place, to: Place, len: u64 },
    Cas { addr: Place, old: u64, new: u64 },
    Add { addr: Place, delta: u64 },
    Swap { addr: Place, new: u64 },
}

/// A request's `id` field as raw JSON, which the reply echoes unchanged. It is `null` if the
/// request had no ID.
pub(super) type Id = Box<RawValue>;

impl ShellRequest {
    /// Parses a line into its ID and request. The ID is returned even if the request is invalid, as
    /// long as the line is a JSON object, so that the error reply can echo it.
    pub(super) fn parse(line: Line<'_>) -> (Id, Result<ShellRequest, RequestError>) {
        let no_id = || RawValue::NULL.to_owned();
        let bytes = match line {
            Line::Complete(bytes) => bytes,
            Line::TooLong => {
                let text =
                    format!("the line is longer than {LINE_LEN_MAX} bytes: split the request");
                return (
                    no_id(),
                    Err(RequestError {
                        kind: "too_large",
                        text,
                    }),
                );
            }
        };
        match serde_json::from_slice(bytes) {
            Ok(Value::Object(mut fields)) => {
                let id = fields
                    .remove("id")
                    .map_or_else(no_id, |id| id_of(bytes, &id));
                (id, ShellRequest::of_object(fields))
            }
            Ok(_) => (no_id(), Err(RequestError::usage(NO_OBJECT))),
            Err(error) => (no_id(), Err(invalid_json(bytes, &error))),
        }
    }

    fn of_object(mut fields: Map<String, Value>) -> Result<ShellRequest, RequestError> {
        let op = fields.remove("op");
        let Some(operation) = op.as_ref().and_then(Value::as_str).and_then(ops::find) else {
            let problem = op.map_or("\"op\" is missing".to_owned(), |op| {
                format!("unknown \"op\" {}", shown(&op))
            });
            let known: Vec<&str> = OPERATIONS.iter().map(|operation| operation.op).collect();
            return Err(RequestError::usage(format!(
                "{problem}: use one of {}",
                known.join(", ")
            )));
        };
        ShellRequest::of_fields(operation.op, &mut RequestFields::check(operation, fields)?)
    }

    fn of_fields(op: &str, fields: &mut RequestFields) -> Result<ShellRequest, RequestError> {
        Ok(match op {
            "read" => {
                let (addr, len) = range_of(fields)?;
                ShellRequest::Read { addr, len }
            }
            "checksum" => {
                let (addr, len) = range_of(fields)?;
                ShellRequest::Checksum { addr, len }
            }
            "alloc" => ShellRequest::Alloc {
                size: fields.required("size"),
                name: fields.optional("name"),
                lease_ms: fields.optional("lease_ms"),
            },
            "realloc" => ShellRequest::Realloc {
                addr: fields.required("addr"),
                size: fields.required("size"),
            },
            "ls" => ShellRequest::Ls,
            "stat" => ShellRequest::Stat {
                addr: fields.optional("addr"),
            },
            "free" => ShellRequest::Free {
                addr: fields.required("addr"),
            },
            "renew" => ShellRequest::Renew {
                lease: fields.required("lease"),
                lease_ms: fields.required("lease_ms"),
            },
            "release" => ShellRequest::Release {
                lease: fields.required("lease"),
            },
            "lock" => ShellRequest::Lock {
                name: fields.required("name"),
                wait_ms: fields.optional("wait_ms").unwrap_or_default(),
            },
            "unlock" => ShellRequest::Unlock {
                name: fields.required("name"),
            },
            "snapshot" => ShellRequest::Snapshot {
                incremental: fields.optional("incremental").unwrap_or_default(),
                temporary: fields.optional("temporary").unwrap_or_default(),
            },
            "status" => ShellRequest::Status,
            "help" => ShellRequest::Help,
            _ => ShellRequest::Change {
                change: MemoryChange::of_fields(op, fields)?,
                fence: fields.optional("fence"),
            },
        })
    }
}

impl MemoryChange {
    fn of_fields(op: &str, fields: &mut RequestFields) -> Result<MemoryChange, RequestError> {
        Ok(match op {
            "write" => MemoryChange::Write {
                addr: fields.required("addr"),
                data: data_of(fields)?,
            },
            "fill" => MemoryChange::Fill {
                addr: fields.required("addr"),
                len: fields.required("len"),
                byte: fields.required("byte"),
            },
            "copy" => MemoryChange::Copy {
                from: fields.required("from"),
                to: fields.required("to"),
                len: fields.required("len"),
            },
            "cas" => MemoryChange::Cas {
                addr: fields.required("addr"),
                old: fields.required("old"),
                new: fields.required("new"),
            },
            "add" => MemoryChange::Add {
                addr: fields.required("addr"),
                delta: fields.required("delta"),
            },
            "swap" => MemoryChange::Swap {
                addr: fields.required("addr"),
                new: fields.required("new"),
            },
            _ => unreachable!("{op} is in the table of operations, but has no request"),
        })
    }
}

/// Extracts the `addr` and `len` fields. `len` may be omitted only if `addr` names an allocation,
/// whose size then provides the default.
fn range_of(fields: &mut RequestFields) -> Result<(Place, Option<u64>), RequestError> {
    match (fields.required("addr"), fields.optional("len")) {
        (Place::Addr(_), None) => Err(fields.missing("len")),
        range => Ok(range),
    }
}

/// Extracts the bytes to write from either the `data` or the `text` field. Exactly one of the two
/// must be present.
fn data_of(fields: &mut RequestFields) -> Result<Vec<u8>, RequestError> {
    match (fields.optional("data"), fields.optional::<String>("text")) {
        (Some(data), None) => Ok(data),
        (None, Some(text)) => Ok(text.into_bytes()),
        _ => Err(RequestError::usage(
            "write: the bytes are either \"data\" or \"text\": send one of them",
        )),
    }
}

/// Returns the request's ID as raw JSON for the reply.
///
/// Re-serializing the parsed `id` could alter it, for example if it is a number that doesn't fit
/// into 64 bits. Unless it is null, a string or a 64-bit integer, we therefore copy its original
/// text from `line`. Our only change is to strip carriage returns between tokens, because some
/// readers would take them for the end of the reply line.
fn id_of(line: &[u8], id: &Value) -> Id {
    #[derive(Deserialize)]
    struct RawId {
        id: Box<RawValue>,
    }
    let is_exact = id.is_null() || id.is_string() || id.is_u64() || id.is_i64();
    let written = if is_exact {
        None
    } else {
        serde_json::from_slice(line).ok()
    };
    let written = match written {
        Some(RawId { id }) if id.get().contains('\r') => {
            RawValue::from_string(id.get().replace('\r', ""))
        }
        Some(RawId { id }) => Ok(id),
        None => to_raw_value(id),
    };
    written.expect("parsed JSON can be written again")
}

fn invalid_json(line: &[u8], error: &serde_json::Error) -> RequestError {
    RequestError::usage(if line.trim_ascii().is_empty() {
        format!("the line is empty, but every line must be a request: {NO_OBJECT}")
    } else if line.starts_with(BYTE_ORDER_MARK) {
        "the line begins with a byte order mark (BOM), so it is not JSON: save the input as UTF-8 \
         without a BOM"
            .to_owned()
    } else {
        format!("the line is not JSON ({error}): {NO_OBJECT}")
    })
}

#[cfg(test)]
mod tests {
    use Place::Addr;

    use super::*;

    fn named(name: &str, from: u64, to: Option<u64>) -> Place {
        Place::Named {
            name: name.to_owned(),
            from,
            to,
        }
    }

    fn parse(line: &str) -> (String, Result<ShellRequest, RequestError>) {
        let (id, request) = ShellRequest::parse(Line::Complete(line.as_bytes()));
        (id.get().to_owned(), request)
    }

    #[test]
    fn requests_are_parsed() {
        for (line, request) in [
            (
                r#"{"op":"read","addr":1,"len":2}"#,
                ShellRequest::Read {
                    addr: Addr(1),
                    len: Some(2),
                },
            ),
            (
                r#"{"op":"read","addr":"n","len":2}"#,
                ShellRequest::Read {
                    addr: named("n", 0, None),
                    len: Some(2),
                },
            ),
            (
                r#"{"op":"read","addr":"n+4"}"#,
                ShellRequest::Read {
                    addr: named("n", 4, None),
                    len: None,
                },
            ),
            (
                r#"{"op":"checksum","addr":1,"len":2}"#,
                ShellRequest::Checksum {
                    addr: Addr(1),
                    len: Some(2),
                },
            ),
            (
                r#"{"op":"checksum","addr":"n[4:8]"}"#,
                ShellRequest::Checksum {
                    addr: named("n", 4, Some(8)),
                    len: None,
                },
            ),
            (r#" {"op":"status"} "#, ShellRequest::Status),
            (
                r#"{"op":"alloc","size":5}"#,
                ShellRequest::Alloc {
                    size: 5,
                    name: None,
                    lease_ms: None,
                },
            ),
            (
                r#"{"op":"alloc","size":5,"name":"n","lease_ms":7}"#,
                ShellRequest::Alloc {
                    size: 5,
                    name: Some("n".into()),
                    lease_ms: Some(7),
                },
            ),
            (
                r#"{"op":"free","addr":5}"#,
                ShellRequest::Free { addr: Addr(5) },
            ),
            (r#"{"op":"ls"}"#, ShellRequest::Ls),
            (r#"{"op":"stat"}"#, ShellRequest::Stat { addr: None }),
            (
                r#"{"op":"stat","addr":"n"}"#,
                ShellRequest::Stat {
                    addr: Some(named("n", 0, None)),
                },
            ),
            (
                r#"{"op":"lock","name":"n"}"#,
                ShellRequest::Lock {
                    name: "n".into(),
                    wait_ms: 0,
                },
            ),
            (
                r#"{"op":"snapshot"}"#,
                ShellRequest::Snapshot {
                    incremental: false,
                    temporary: false,
                },
            ),
            (
                r#"{"op":"snapshot","incremental":true,"temporary":true}"#,
                ShellRequest::Snapshot {
                    incremental: true,
                    temporary: true,
                },
            ),
        ] {
            assert_eq!(parse(line).1.unwrap(), request, "{line}");
        }
    }

    #[test]
    fn changes_of_memory_may_have_a_fence() {
        for (fields, change) in [
            (
                r#""op":"write","addr":1,"text":"é""#,
                MemoryChange::Write {
                    addr: Addr(1),
                    data: "é".into(),
                },
            ),
            (
                r#""op":"write","addr":1,"data":"AP8=""#,
                MemoryChange::Write {
                    addr: Addr(1),
                    data: vec![0, 255],
                },
            ),
            (
                r#""op":"fill","addr":1,"len":2,"byte":255"#,
                MemoryChange::Fill {
                    addr: Addr(1),
                    len: 2,
                    byte: 255,
                },
            ),
            (
                r#""op":"copy","from":1,"to":2,"len":3"#,
                MemoryChange::Copy {
                    from: Addr(1),
                    to: Addr(2),
                    len: 3,
                },
            ),
            (
                r#""op":"cas","addr":8,"old":0,"new":18446744073709551615"#,
                MemoryChange::Cas {
                    addr: Addr(8),
                    old: 0,
                    new: u64::MAX,
                },
            ),
            (
                r#""op":"add","addr":8,"delta":-1"#,
                MemoryChange::Add {
                    addr: Addr(8),
                    delta: u64::MAX,
                },
            ),
            (
                r#""op":"swap","addr":8,"new":1"#,
                MemoryChange::Swap {
                    addr: Addr(8),
                    new: 1,
                },
            ),
        ] {
            let bare = parse(&format!("{{{fields}}}")).1.unwrap();
            let id = "00000000-0000-0000-0000-000000000009";
            let fenced = parse(&format!(
                r#"{{{fields},"fence":{{"id":"{id}","number":2}}}}"#
            ))
            .1
            .unwrap();
            let ShellRequest::Change {
                change: same,
                fence: None,
            } = bare
            else {
                panic!("{fields}: {bare:?}")
            };
            assert_eq!(same, change);
            assert_eq!(
                fenced,
                ShellRequest::Change {
                    change,
                    fence: Some(Fence {
                        id: Uuid::from_u128(9),
                        number: 2
                    })
                }
            );
        }
    }

    #[test]
    fn ids_are_returned_exactly() {
        for id in [
            "7",
            "\"a\"",
            "[1,null]",
            "[18446744073709551616]",
            "null",
            "18446744073709551615",
            "18446744073709551616",
            "1.50",
            "-0.0",
            "1e3",
        ] {
            assert_eq!(parse(&format!("{{\"id\":{id},\"op\":\"status\"}}")).0, id);
        }
        // Python's text mode, for example, ends a line at a carriage return.
        assert_eq!(parse("{\"id\":[1.50,\r2],\"op\":\"status\"}").0, "[1.50,2]");
        let (id, request) = parse(r#"{"id":7,"op":"frobnicate"}"#);
        assert_eq!(id, "7");
        assert!(request.is_err());
        assert_eq!(parse(r#"{"op":"status"}"#).0, "null");
    }

    #[test]
    fn errors_name_the_field_and_its_value() {
        for (line, part) in [
            ("", "the line is empty"),
            (" \t\r", "the line is empty"),
            ("\u{feff}{}", "byte order mark"),
            ("hello", "not JSON"),
            ("status", r#"such as {"op":"status"}"#),
            ("[1]", "JSON object"),
            ("{}", "\"op\" is missing"),
            (r#"{"op":5}"#, "unknown \"op\" 5"),
            (
                r#"{"op":"nope"}"#,
                "unknown \"op\" \"nope\": use one of read, write",
            ),
            (r#"{"op":"read","addr":0}"#, "read: \"len\" is missing"),
            (
                r#"{"op":"read","addr":0,"len":1,"extra":2}"#,
                "read: unknown field \"extra\": use addr, len",
            ),
            (
                r#"{"op":"read","addr":-1,"len":1}"#,
                "read: \"addr\" is -1, and must be an integer",
            ),
            (r#"{"op":"read","addr":1.5,"len":1}"#, "\"addr\" is 1.5"),
            (
                r#"{"op":"read","addr":"0","len":1}"#,
                "read: \"addr\" is \"0\", and must be an integer",
            ),
            (
                r#"{"op":"read","addr":"n[0:4","len":1}"#,
                "read: \"addr\" is \"n[0:4\", and must be an integer",
            ),
            (
                r#"{"op":"read","addr":18446744073709551616,"len":1}"#,
                "must be an integer from 0 to 18446744073709551615",
            ),
            (
                r#"{"op":"fill","addr":0,"len":1,"byte":256}"#,
                "\"byte\" is 256, and must be",
            ),
            (r#"{"op":"add","addr":0,"delta":1.5}"#, "\"delta\" is 1.5"),
            (r#"{"op":"write","addr":0}"#, "one of them"),
            (
                r#"{"op":"write","addr":0,"text":"a","data":"AA=="}"#,
                "one of them",
            ),
            (
                r#"{"op":"write","addr":0,"data":"!"}"#,
                "write: \"data\" is \"!\", and must be a padded base64 string",
            ),
            (
                r#"{"op":"write","addr":0,"text":"a","fence":{"id":1,"number":2}}"#,
                "\"fence\" is",
            ),
            (
                r#"{"op":"write","addr":0,"text":"a","fence":{"id":"x"}}"#,
                "\"fence\" is",
            ),
            (r#"{"op":"lock"}"#, "lock: \"name\" is missing"),
            (
                r#"{"op":"renew","lease":"x","lease_ms":5}"#,
                "renew: \"lease\" is \"x\", and must be a lease ID",
            ),
            (
                r#"{"op":"status","verbose":true}"#,
                "status: unknown field \"verbose\": it has no fields",
            ),
        ] {
            let error = parse(line).1.unwrap_err();
            assert_eq!(error.kind, "usage", "{line}");
            assert!(error.text.contains(part), "{line}: {}", error.text);
        }
    }

    #[test]
    fn long_lines_are_too_large() {
        assert_eq!(
            ShellRequest::parse(Line::TooLong).1.unwrap_err().kind,
            "too_large"
        );
    }

    #[test]
    fn examples_of_all_operations_are_valid() {
        for operation in OPERATIONS {
            assert!(
                operation
                    .example
                    .starts_with(&format!("{{\"op\":\"{}\"", operation.op)),
                "{}",
                operation.example
            );
            let request = parse(operation.example).1;
            assert!(request.is_ok(), "{}: {request:?}", operation.example);
        }
    }
}
