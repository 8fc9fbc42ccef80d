//! Validates a shell request's JSON fields against the operation table in `ops.rs`, and converts
//! them to Rust values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::Place;
use mcomp_client::meta::{Fence, lock_id};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::error::RequestError;
use super::ops::{FieldType, Operation};

/// Error messages quote at most this many characters of a value.
const SHOWN_CHARS_MAX: usize = 60;

/// The validated fields of one request. Every field is known to the operation and has the right
/// type, and all required fields are present.
#[derive(Debug)]
pub(super) struct RequestFields {
    op: &'static str,
    values: Vec<(&'static str, FieldValue)>,
}

/// Defines the `FieldValue` enum with one variant per Rust type, and a `TryFrom` conversion back to
/// each of those types.
macro_rules! field_values {
    ($($variant:ident($type:ty)),*) => {
        #[derive(Debug)]
        pub(super) enum FieldValue {
            $($variant($type),)*
        }

        $(impl TryFrom<FieldValue> for $type {
            type Error = FieldValue;

            fn try_from(value: FieldValue) -> Result<$type, FieldValue> {
                match value {
                    FieldValue::$variant(value) => Ok(value),
                    other => Err(other),
                }
            }
        })*
    };
}

field_values!(
    Number(u64),
    Byte(u8),
    Boolean(bool),
    Text(String),
    Bytes(Vec<u8>),
    Place(Place),
    Lease(Uuid),
    Fence(Fence)
);

impl RequestFields {
    /// Validates the fields in `sent`, from which `op` and `id` must already have been removed.
    /// Fails on the first field that is missing, unknown or of the wrong type.
    pub(super) fn check(
        operation: &'static Operation,
        mut sent: Map<String, Value>,
    ) -> Result<RequestFields, RequestError> {
        let mut fields = RequestFields {
            op: operation.op,
            values: Vec::new(),
        };
        for field in operation.fields {
            let is_missing = |value: &Value| {
                value.is_null() && field.default.is_some() && field.kind.accepts_null()
            };
            match sent.remove(field.name).filter(|value| !is_missing(value)) {
                Some(value) => {
                    let value = FieldValue::parse(field.kind, value).map_err(|value| {
                        let op = fields.op;
                        let name = field.name;
                        let value = shown(&value);
                        RequestError::usage(format!(
                            "{op}: \"{name}\" is {value}, and must be {}",
                            field.kind.form()
                        ))
                    })?;
                    fields.values.push((field.name, value));
                }
                None if field.default.is_none() => return Err(fields.missing(field.name)),
                None => {}
            }
        }
        match sent.keys().next() {
            None => Ok(fields),
            Some(name) => Err(unknown_field(operation, name)),
        }
    }

    /// Removes and returns a required field. Panics if it is absent, which can only happen if the
    /// caller disagrees with the operation table.
    pub(super) fn required<T: TryFrom<FieldValue>>(&mut self, name: &str) -> T {
        self.optional(name)
            .unwrap_or_else(|| panic!("the table requires \"{name}\" for {}", self.op))
    }

    /// Removes and returns an optional field. Panics if `T` is not the type that the operation
    /// table declares for it.
    pub(super) fn optional<T: TryFrom<FieldValue>>(&mut self, name: &str) -> Option<T> {
        let at = self.values.iter().position(|(known, _)| *known == name)?;
        let (_, value) = self.values.swap_remove(at);
        Some(
            value.try_into().unwrap_or_else(|_| {
                panic!("the table has another type for \"{name}\" of {}", self.op)
            }),
        )
    }

    /// Builds the error for a request that lacks the field `name`.
    pub(super) fn missing(&self, name: &str) -> RequestError {
        RequestError::usage(format!("{}: \"{name}\" is missing", self.op))
    }
}

fn unknown_field(operation: &Operation, name: &str) -> RequestError {
    let names: Vec<&str> = operation.fields.iter().map(|field| field.name).collect();
    let known = if names.is_empty() {
        "it has no fields".to_owned()
    } else {
        format!("use {}", names.join(", "))
    };
    RequestError::usage(format!(
        "{}: unknown field {}: {known}",
        operation.op,
        shown(&name.into())
    ))
}

impl FieldValue {
    /// Converts a JSON value to the expected type `kind`. On a mismatch, hands the value back so
    /// that the caller can quote it in the error.
    fn parse(kind: FieldType, value: Value) -> Result<FieldValue, Value> {
        let parsed = match (kind, &value) {
            (FieldType::Number, _) => value.as_u64().map(FieldValue::Number),
            // Negative numbers become their two's complement, so that adding them modulo 2^64
            // subtracts.
            (FieldType::Integer, _) => value
                .as_u64()
                .or_else(|| value.as_i64().map(i64::cast_unsigned))
                .map(FieldValue::Number),
            (FieldType::Byte, _) => value
                .as_u64()
                .and_then(|number| u8::try_from(number).ok())
                .map(FieldValue::Byte),
            (FieldType::Boolean, _) => value.as_bool().map(FieldValue::Boolean),
            // Numeric addresses must be sent as JSON numbers, so we accept a string only if it
            // names an allocation.
            (FieldType::Place, Value::String(text)) => Place::parse(text)
                .ok()
                .filter(|place| matches!(place, Place::Named { .. }))
                .map(FieldValue::Place),
            (FieldType::Place, _) => value
                .as_u64()
                .map(|addr| FieldValue::Place(Place::Addr(addr))),
            (FieldType::Name | FieldType::Text, Value::String(text)) => {
                Some(FieldValue::Text(text.clone()))
            }
            (FieldType::Base64, Value::String(text)) => {
                STANDARD.decode(text).ok().map(FieldValue::Bytes)
            }
            (FieldType::Lease, Value::String(text)) => text.parse().ok().map(FieldValue::Lease),
            (FieldType::Fence, Value::Object(members)) => fence(members).map(FieldValue::Fence),
            _ => None,
        };
        parsed.ok_or(value)
    }
}

/// Parses a fencing token of the form `{"id": …, "number": …}`. The ID is the UUID of a lease or
/// lock. Any other string is taken as a lock's name.
fn fence(members: &Map<String, Value>) -> Option<Fence> {
    let id = members.get("id")?.as_str()?;
    let number = members.get("number")?.as_u64()?;
    (members.len() == 2).then(|| Fence {
        id: id.parse().unwrap_or_else(|_| lock_id(id)),
        number,
    })
}

/// Formats a value as JSON for an error message, truncating it if it is long.
pub(super) fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
