//! Fields of a request, checked with the table of operations.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::Place;
use mcomp_client::meta::{Fence, lock_id};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::error::RequestError;
use super::ops::{FieldType, Operation};

/// Maximum number of characters of a value in an error message.
const SHOWN_CHARS_MAX: usize = 60;

/// Fields of one request. All of them are in the table, and the required ones are present.
#[derive(Debug)]
pub(super) struct RequestFields {
    op: &'static str,
    values: Vec<(&'static str, FieldValue)>,
}

/// Defines the value of a field, and its conversion to each Rust type.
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
    /// Checks the fields of a request, without `op` and `id`. An error names the field and its
    /// value.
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

    /// Takes the value of a required field.
    pub(super) fn required<T: TryFrom<FieldValue>>(&mut self, name: &str) -> T {
        self.optional(name)
            .unwrap_or_else(|| panic!("the table requires \"{name}\" for {}", self.op))
    }

    /// Takes the value of an optional field.
    pub(super) fn optional<T: TryFrom<FieldValue>>(&mut self, name: &str) -> Option<T> {
        let at = self.values.iter().position(|(known, _)| *known == name)?;
        let (_, value) = self.values.swap_remove(at);
        Some(
            value.try_into().unwrap_or_else(|_| {
                panic!("the table has another type for \"{name}\" of {}", self.op)
            }),
        )
    }

    /// The error for a field that this request needs.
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
    /// Converts a value of the type that the table gives. Returns the value if it has another type.
    fn parse(kind: FieldType, value: Value) -> Result<FieldValue, Value> {
        let parsed = match (kind, &value) {
            (FieldType::Number, _) => value.as_u64().map(FieldValue::Number),
            // A negative number is added modulo 2^64.
            (FieldType::Integer, _) => value
                .as_u64()
                .or_else(|| value.as_i64().map(i64::cast_unsigned))
                .map(FieldValue::Number),
            (FieldType::Byte, _) => value
                .as_u64()
                .and_then(|number| u8::try_from(number).ok())
                .map(FieldValue::Byte),
            (FieldType::Boolean, _) => value.as_bool().map(FieldValue::Boolean),
            // Addresses are JSON numbers, so a string must be a name.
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

/// The fence of a lease or lock. A lock is identified by its id or its name.
fn fence(members: &Map<String, Value>) -> Option<Fence> {
    let id = members.get("id")?.as_str()?;
    let number = members.get("number")?.as_u64()?;
    (members.len() == 2).then(|| Fence {
        id: id.parse().unwrap_or_else(|_| lock_id(id)),
        number,
    })
}

/// A value as JSON, shortened if it is long.
pub(super) fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
