//! The effective configuration values and where they came from, as `mcomp config show` prints them.

use std::fmt;

/// Where a value came from. Later variants take precedence over earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The configuration file.
    File,
    /// The environment variable with this name.
    Variable(String),
    /// A command-line flag.
    Flag,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File => f.write_str("file"),
            Self::Variable(name) => write!(f, "${name}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

/// The value that is in effect for a key after all overrides, in a form for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveValue {
    /// The key, such as `cluster.k` or `server.0.address`.
    pub key: String,
    /// The validated value.
    pub value: Value,
    /// Where the value came from.
    pub origin: Origin,
}

/// A validated value, for output in a table or as JSON. `Display` produces the table form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A string. Endpoints, paths and durations are also shown as strings.
    String(String),
    /// An integer.
    Integer(i64),
    /// A size in bytes. JSON shows the plain number, while tables add a unit.
    Size(u64),
    /// A boolean.
    Boolean(bool),
    /// An optional key that isn't set.
    Null,
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::String(text) => f.write_str(text),
            Self::Integer(number) => number.fmt(f),
            Self::Size(bytes) => f.write_str(&crate::format_size(*bytes)),
            Self::Boolean(yes) => yes.fmt(f),
            Self::Null => f.write_str("-"),
        }
    }
}
