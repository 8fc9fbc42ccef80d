//! Errors of a configuration. The user must correct each of them, so they all have the same exit
//! code, 78.

use std::fmt;
use std::io;
use std::path::PathBuf;

use crate::origin::Origin;
use crate::ownership::PassedFile;

/// Reason why there is no configuration, or why it has no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No file was found.
    #[error(
        "no configuration: looked for {}{}; `mcomp config init` writes one, `mcomp join` installs \
         one, and --config names another",
        list(.looked), reasons(.passed)
    )]
    NotFound {
        /// The searched paths, in order.
        looked: Vec<PathBuf>,
        /// Those of them that the search has passed over.
        passed: Vec<PassedFile>,
    },
    /// The file exists and cannot be read.
    #[error("{}: cannot be read: {source}", .path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The folder of `--base-dir` does not exist, or is not a folder.
    #[error(
        "the folder of --base-dir, {}, cannot be used: {source}; create it, or name another",
        .path.display()
    )]
    Data {
        /// The path.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file is too long, so it is probably a device or a memory image.
    #[error(
        "{}: longer than {limit_bytes} bytes, so it is not an mcomp.cfg: name another with \
         --config",
        .path.display()
    )]
    TooLong {
        /// Path of the file.
        path: PathBuf,
        /// Maximum length in bytes.
        limit_bytes: u64,
    },
    /// Values are invalid. Has all problems in the order of the file.
    #[error("{}", problems(.0))]
    Invalid(Vec<ConfigProblem>),
    /// There is no server with this id.
    #[error("{} has no server {id}: its servers are 0 to {}", .path.display(), .n - 1)]
    NoSuchServer {
        /// Path of the file.
        path: PathBuf,
        /// The unknown id.
        id: u32,
        /// Number of servers in the file.
        n: u32,
    },
    /// No server has an address of this machine.
    #[error(
        "no server of {} has an address of this machine; it lists {}: pass --id, or correct the \
         addresses",
        .path.display(), .addresses.join(", ")
    )]
    NoneLocal {
        /// Path of the file.
        path: PathBuf,
        /// Addresses of all servers.
        addresses: Vec<String>,
    },
    /// Several servers have addresses of this machine.
    #[error(
        "servers {} of {} have addresses of this machine: pass --id",
        join(.ids), .path.display()
    )]
    SeveralLocal {
        /// Path of the file.
        path: PathBuf,
        /// Ids of these servers.
        ids: Vec<u32>,
    },
    /// A host name has no address.
    #[error(
        "the host of {endpoint} cannot be resolved: {source}; correct it in mcomp.cfg or in the \
         name service"
    )]
    Unresolved {
        /// `host:port`.
        endpoint: String,
        /// Error of the resolver.
        source: io::Error,
    },
}

/// An invalid or missing value. `Display` prints one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Location of the value.
    pub place: SourceLocation,
    /// Key such as `cluster.k`; empty if the file is not TOML.
    pub key: String,
    /// Description of the problem, with the value and the remedy.
    pub text: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { place, key, text } = self;
        match key.as_str() {
            "" => write!(f, "{place}: {text}"),
            // A quoted key in TOML may contain control characters.
            key => write!(f, "{place}: {}: {text}", key.escape_debug()),
        }
    }
}

/// Location of a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceLocation {
    /// In the file.
    File {
        /// Path of the file.
        path: PathBuf,
        /// Line, counted from 1. `None` for a missing value.
        line: Option<usize>,
    },
    /// In an environment variable.
    Variable(String),
    /// In a command line flag.
    Flag,
}

impl SourceLocation {
    /// Returns the location for an origin. A default is only invalid together with values of the
    /// file, so the file is its location.
    pub(crate) fn new(path: PathBuf, line: Option<usize>, origin: &Origin) -> Self {
        match origin {
            Origin::Default | Origin::File => Self::File { path, line },
            Origin::Variable(name) => Self::Variable(name.clone()),
            Origin::Flag => Self::Flag,
        }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line: None } => write!(f, "{}", path.display()),
            Self::File {
                path,
                line: Some(line),
            } => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => write!(f, "${name}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

fn list(paths: &[PathBuf]) -> String {
    let paths: Vec<String> = paths.iter().map(|p| p.display().to_string()).collect();
    paths.join(", ")
}

fn reasons(passed: &[PassedFile]) -> String {
    passed.iter().map(|file| format!("; {file}")).collect()
}

fn join(ids: &[u32]) -> String {
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    ids.join(", ")
}

fn problems(problems: &[ConfigProblem]) -> String {
    if let [only] = problems {
        return only.to_string();
    }
    let lines: String = problems.iter().map(|p| format!("\n  {p}")).collect();
    format!("{} problems in the configuration:{lines}", problems.len())
}
