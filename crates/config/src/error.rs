//! Configuration errors. Only the user can fix them, so they all map to the same exit code, 78.

use std::fmt;
use std::io;
use std::path::PathBuf;

use crate::origin::Origin;
use crate::ownership::SkippedFile;
use crate::scratch::{RunningScratch, is_missing_scratch_file};

/// An error from loading the configuration, or from looking something up in it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No configuration file was found.
    #[error("{}", not_found(.looked, .skipped, .running, SHELL_REMEDY, shell_line))]
    NotFound {
        /// The paths that were searched, in order.
        looked: Vec<PathBuf>,
        /// The searched paths that were skipped as untrusted or inaccessible, with the reasons.
        skipped: Vec<SkippedFile>,
        /// The scratch clusters that the user might have meant. We never choose one ourselves.
        running: Vec<RunningScratch>,
    },
    /// The file exists but can't be read.
    #[error("{}: cannot be read: {source}", .path.display())]
    Unreadable {
        /// Path of the configuration file.
        path: PathBuf,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The path given as `--base-dir` doesn't exist or isn't a folder.
    #[error(
        "the folder of --base-dir, {}, cannot be used: {source}; create it, or name another",
        .path.display()
    )]
    BaseDir {
        /// The path given as `--base-dir`.
        path: PathBuf,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The file is too large to be a configuration, so it is probably a device or a memory image.
    #[error(
        "{}: longer than {limit_bytes} bytes, so it is not an mcomp.cfg: name another with \
         --config",
        .path.display()
    )]
    TooLong {
        /// Path of the oversized file.
        path: PathBuf,
        /// Maximum length in bytes.
        limit_bytes: u64,
    },
    /// Some values are invalid. Lists all problems, in the order in which they appear in the file.
    #[error("{}", problems(.0))]
    Invalid(Vec<ConfigProblem>),
    /// The configuration has no server with the requested ID.
    #[error("{} has no server {id}: its servers are 0 to {}", .path.display(), .n - 1)]
    NoSuchServer {
        /// Path of the configuration file.
        path: PathBuf,
        /// The requested server ID.
        id: u32,
        /// Number of servers in the file.
        n: u32,
    },
    /// We can't tell which server to run, because none of the configured addresses belongs to this
    /// machine.
    #[error(
        "no server of {} has an address of this machine; it lists {}: pass --id, or correct the \
         addresses",
        .path.display(), .addresses.join(", ")
    )]
    NoneLocal {
        /// Path of the configuration file.
        path: PathBuf,
        /// Addresses of all servers.
        addresses: Vec<String>,
    },
    /// We can't tell which server to run, because several of the configured addresses belong to
    /// this machine.
    #[error(
        "servers {} of {} have addresses of this machine: pass --id",
        join(.ids), .path.display()
    )]
    SeveralLocal {
        /// Path of the configuration file.
        path: PathBuf,
        /// The IDs of the servers on this machine.
        ids: Vec<u32>,
    },
    /// A host name could not be resolved.
    #[error(
        "the host of {endpoint} cannot be resolved: {source}; correct it in mcomp.cfg or in the \
         name service"
    )]
    Unresolved {
        /// The `host:port` endpoint whose host could not be resolved.
        endpoint: String,
        /// The resolver's error.
        source: io::Error,
    },
}

impl ConfigError {
    /// Like `to_string`, but a language binding supplies the `remedy` for a missing file, and the
    /// line that we suggest for each running scratch cluster.
    pub fn to_string_with(&self, remedy: &str, connect: fn(&RunningScratch) -> String) -> String {
        match self {
            Self::NotFound {
                looked,
                skipped,
                running,
            } => not_found(looked, skipped, running, remedy, connect),
            error => error.to_string(),
        }
    }
}

/// An invalid or missing value. `Display` formats it as a single line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Where the value was set.
    pub place: SourceLocation,
    /// The affected key, such as `cluster.k`. Empty if the problem isn't about one key, as with a
    /// TOML syntax error.
    pub key: String,
    /// What is wrong with the value, and how to fix it.
    pub text: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { place, key, text } = self;
        match key.as_str() {
            "" => write!(f, "{place}: {text}"),
            // Escape the key, because a quoted TOML key can contain control characters.
            key => write!(f, "{place}: {}: {text}", key.escape_debug()),
        }
    }
}

/// Where a value was set, for error messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceLocation {
    /// In the configuration file.
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// The 1-based line number, or `None` if the value doesn't appear in the file.
        line: Option<usize>,
    },
    /// In the environment variable with this name.
    Variable(String),
    /// In a command-line flag.
    Flag,
}

impl SourceLocation {
    /// Returns the location to report for a value with this origin. A default can only be invalid
    /// by conflicting with something in the file, so we point to the file.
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

fn not_found(
    looked: &[PathBuf],
    skipped: &[SkippedFile],
    running: &[RunningScratch],
    remedy: &str,
    connect: fn(&RunningScratch) -> String,
) -> String {
    let mut text = match looked {
        [path] if is_missing_scratch_file(path) => format!(
            "no configuration: the scratch cluster of {} has ended, or is not on this machine; if \
             this is a worker of an earlier cluster, start a new pool{}",
            path.display(),
            reasons(skipped)
        ),
        _ => format!(
            "no configuration: looked for {}{}; {remedy}",
            list(looked),
            reasons(skipped)
        ),
    };
    if !running.is_empty() {
        text += ". To use a scratch cluster that you are running on this machine:";
    }
    for cluster in running {
        let minutes = cluster.age.as_secs() / 60;
        text += &format!("\n  {}  # started {minutes} min ago", connect(cluster));
    }
    text
}

const SHELL_REMEDY: &str = "`mcomp config init` writes one, `mcomp join` installs one, --config \
                            names another, and `mcomp scratch -- COMMAND` needs none";

fn shell_line(cluster: &RunningScratch) -> String {
    match &cluster.name {
        Some(name) => format!("export MCOMP_CONFIG=$(mcomp scratch --name {name})"),
        None => format!("export MCOMP_CONFIG={}", cluster.config.display()),
    }
}

fn list(paths: &[PathBuf]) -> String {
    let paths: Vec<String> = paths.iter().map(|p| p.display().to_string()).collect();
    paths.join(", ")
}

fn reasons(skipped: &[SkippedFile]) -> String {
    skipped.iter().map(|file| format!("; {file}")).collect()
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
