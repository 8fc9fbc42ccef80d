//! Exit codes, and the mapping from errors to exit codes.
//!
//! Scripts depend on the exit codes, so they never change. The client, snapshot and launch
//! libraries choose the codes for their own errors, including 124 for a timeout, and 126 and 127
//! for a program that cannot be run.
//!
//! Every error has a message, a *kind* (a keyword such as `"busy"`) and an outcome. Stderr
//! shows only the message, whereas `--json` and `mcomp shell` report all three. The outcome is
//! `"unknown"` if the error says that the command might still have taken effect, and `"fail"`
//! otherwise.
//!
//! A closed stdout, as in `mcomp ls | head`, is not an error. An error type that this module does
//! not recognize is reported as a bug.

use std::fmt;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use mcomp_client::OpenPlace;
use mcomp_config::ConfigError;
use mcomp_gateway::GatewayError;
use mcomp_net::auth::SecretError;
use mcomp_server::{CorruptState, MetadataError, StartError};
use mcomp_shm::ShmError;
use mcomp_snapshot::SnapshotError;
use mcomp_snapshot::file::FileError;

use crate::output::ReaderGone;
use crate::position::Position;

/// A command's exit code. Most values from 64 up follow sysexits(3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exit(u8);

impl Exit {
    /// The command succeeded. If it asked a question, the answer is yes.
    pub(crate) const DONE: Exit = Exit(0);
    /// The command worked, but the answer is no. For example, the data differs, a compare-and-swap
    /// did not match, or nothing was found.
    pub(crate) const NEGATIVE: Exit = Exit(1);
    /// The outcome is unknown: the command may have taken effect fully, partly, or not at all.
    pub(crate) const UNKNOWN: Exit = Exit(2);
    /// The command line or the request is invalid.
    pub(crate) const USAGE: Exit = Exit(64);
    /// Data is corrupt.
    pub(crate) const BAD_DATA: Exit = Exit(65);
    /// A server is unavailable, or the metadata's Raft group has no quorum.
    pub(crate) const UNAVAILABLE: Exit = Exit(69);
    /// An internal error, meaning a bug in mcomp.
    pub(crate) const BUG: Exit = Exit(70);
    /// The cluster is out of memory.
    pub(crate) const FULL: Exit = Exit(73);
    /// A local file cannot be read or written.
    pub(crate) const LOCAL_IO: Exit = Exit(74);
    /// A resource is busy, or a fencing token was rejected. A later attempt may succeed.
    pub(crate) const TRY_AGAIN: Exit = Exit(75);
    /// The peer uses an incompatible protocol or version.
    pub(crate) const VERSION: Exit = Exit(76);
    /// Permission was denied.
    pub(crate) const NOT_PERMITTED: Exit = Exit(77);
    /// The configuration is invalid.
    pub(crate) const CONFIG: Exit = Exit(78);

    /// Wraps an exit code that a library or a child process chose.
    pub(crate) fn from_code(code: u8) -> Exit {
        Exit(code)
    }

    /// The exit code that a shell would report for a child process with this status.
    pub(crate) fn of_command(status: ExitStatus) -> Exit {
        let of_signal = status.signal().map(|signal| 128 + signal);
        let code = of_signal.or(status.code()).unwrap_or(1);
        Exit(u8::try_from(code).unwrap_or(u8::MAX))
    }

    pub(crate) fn code(self) -> u8 {
        self.0
    }
}

/// An error detected by the CLI itself, as opposed to one returned by a library.
#[derive(Debug)]
pub(crate) struct CliError {
    exit: Exit,
    kind: &'static str,
    text: String,
}

impl CliError {
    /// Creates an error. `kind` is the keyword that scripts match on, and `text` should
    /// state the problem and how to fix it.
    ///
    /// Pass [`Exit::UNKNOWN`] if the command might have taken effect. Any other exit code promises
    /// that it did not.
    pub(crate) fn new(exit: Exit, kind: &'static str, text: impl Into<String>) -> CliError {
        CliError {
            exit,
            kind,
            text: text.into(),
        }
    }

    /// An error for invalid arguments or an invalid request.
    pub(crate) fn usage(text: impl Into<String>) -> CliError {
        CliError::new(Exit::USAGE, "usage", text)
    }

    /// An error for input that does not fit into the memory range `place`. `name` describes the
    /// input, such as a file name or "stdin".
    pub(crate) fn too_long(name: &str, place: &OpenPlace) -> CliError {
        let first = Position::of(place);
        let room = place.len;
        let text = format!(
            "{name} is longer than the {room} bytes from {} to {}",
            first.phrase(),
            first.after(room)
        );
        CliError::new(Exit::USAGE, "out_of_range", text)
    }

    /// An error for a failed system call. The message reads "cannot `what`: `error`", so `what`
    /// should be a phrase like "open image.bin".
    pub(crate) fn io(what: impl fmt::Display, error: &io::Error) -> CliError {
        CliError::new(Exit::LOCAL_IO, "io", format!("cannot {what}: {error}"))
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for CliError {}

/// An error classified for reporting: its exit code, kind, outcome and message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ErrorReport {
    pub(crate) exit: Exit,
    /// The keyword that scripts match on, such as `"busy"`.
    pub(crate) kind: &'static str,
    /// The human-readable message, including any context about the failed operation.
    pub(crate) message: String,
}

impl ErrorReport {
    /// Classifies `error` by the outermost error in its chain whose type we recognize.
    ///
    /// The message consists of the context layers around that error, followed by the error itself.
    /// We leave out its underlying causes, because our error types already include them in their
    /// own text.
    pub(crate) fn of(error: &anyhow::Error) -> ErrorReport {
        let mut message: Vec<String> = Vec::new();
        for cause in error.chain() {
            message.push(cause.to_string());
            if let Some((exit, kind)) = classify(cause) {
                return ErrorReport {
                    exit,
                    kind,
                    message: message.join(": "),
                };
            }
        }
        ErrorReport {
            exit: Exit::BUG,
            kind: "bug",
            message: message.join(": "),
        }
    }

    /// The value of the `outcome` field in JSON output.
    pub(crate) fn outcome(&self) -> &'static str {
        if self.exit == Exit::UNKNOWN {
            "unknown"
        } else {
            "fail"
        }
    }
}

/// Returns whether the error was caused by the reader closing our stdout.
pub(crate) fn is_reader_gone(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let by_client = match cause.downcast_ref::<mcomp_client::Error>() {
            Some(mcomp_client::Error::Io { source, .. }) => Some(&**source),
            _ => None,
        };
        let inner = by_client
            .or_else(|| cause.downcast_ref::<io::Error>())
            .and_then(io::Error::get_ref);
        cause.is::<ReaderGone>() || inner.is_some_and(|inner| inner.is::<ReaderGone>())
    })
}

/// Returns the exit code and the error kind, or `None` if we don't recognize the error's
/// type.
fn classify(error: &(dyn std::error::Error + 'static)) -> Option<(Exit, &'static str)> {
    if let Some(error) = error.downcast_ref::<CliError>() {
        return Some((error.exit, error.kind));
    }
    if let Some(error) = error.downcast_ref::<mcomp_client::Error>() {
        return Some(of_client(error));
    }
    if let Some(error) = error.downcast_ref::<mcomp_launch::Error>() {
        let (code, kind) = error.exit_code_and_kind();
        return Some((Exit::from_code(code), kind));
    }
    if let Some(error) = error.downcast_ref::<SnapshotError>() {
        return Some((Exit::from_code(error.exit_code()), error.kind()));
    }
    if let Some(error) = error.downcast_ref::<FileError>() {
        return Some(of_file(error));
    }
    if error.is::<ConfigError>() {
        return Some((Exit::CONFIG, "config"));
    }
    if let Some(error) = error.downcast_ref::<SecretError>() {
        return Some(of_secret(error));
    }
    if let Some(error) = error.downcast_ref::<StartError>() {
        return Some(of_start(error));
    }
    if let Some(error) = error.downcast_ref::<ShmError>() {
        return Some(of_shm(error));
    }
    if let Some(error) = error.downcast_ref::<GatewayError>() {
        return Some(of_gateway(error));
    }
    error.downcast_ref::<io::Error>().map(of_io)
}

fn of_client(error: &mcomp_client::Error) -> (Exit, &'static str) {
    (Exit::from_code(error.exit_code()), error.kind())
}

fn of_file(error: &FileError) -> (Exit, &'static str) {
    match error {
        FileError::Io { .. } => (Exit::LOCAL_IO, "io"),
        FileError::Bad { .. } | FileError::Chain { .. } => (Exit::BAD_DATA, "bad_data"),
        FileError::Poisoned { .. } => (Exit::BAD_DATA, "torn"),
        FileError::Unauthenticated { .. } => (Exit::NOT_PERMITTED, "denied"),
        FileError::NotFound { .. } => (Exit::NEGATIVE, "not_found"),
        FileError::Rejected { .. } => (Exit::USAGE, "usage"),
        _ => (Exit::BUG, "bug"),
    }
}

fn of_secret(error: &SecretError) -> (Exit, &'static str) {
    if error.is_io() {
        (Exit::LOCAL_IO, "io")
    } else {
        (Exit::CONFIG, "config")
    }
}

fn of_start(error: &StartError) -> (Exit, &'static str) {
    match error {
        // `FileSize` means that the segment size in mcomp.cfg exceeds the process's file size
        // limit. That is a configuration problem, not a shortage of memory.
        StartError::NoSuchServer { .. } | StartError::FileSize { .. } => (Exit::CONFIG, "config"),
        StartError::Segment(error) => of_shm(error),
        StartError::TooLarge { cause, .. } => of_start(cause),
        StartError::AlreadyRunning { .. } => (Exit::TRY_AGAIN, "busy"),
        StartError::Listen { source, .. } => of_listen(source),
        StartError::OpLog { .. } => (Exit::LOCAL_IO, "io"),
        StartError::Metadata(
            MetadataError::Corrupt {
                source: CorruptState::Space { .. },
                ..
            }
            | MetadataError::Copy { .. }
            | MetadataError::Elsewhere { .. }
            | MetadataError::OtherCluster { .. }
            | MetadataError::OtherServer { .. },
        ) => (Exit::CONFIG, "config"),
        StartError::Metadata(MetadataError::Corrupt { .. } | MetadataError::Damaged { .. }) => {
            (Exit::BAD_DATA, "bad_data")
        }
        StartError::Metadata(MetadataError::Version { .. }) => (Exit::VERSION, "version"),
        StartError::Metadata(_) => (Exit::LOCAL_IO, "io"),
        StartError::Secret(error) => of_secret(error),
        StartError::MissingKey { .. } => (Exit::CONFIG, "config"),
        StartError::Exposed { .. } | StartError::ExposedHttp { .. } => (Exit::CONFIG, "config"),
        StartError::Thread(_) => (Exit::TRY_AGAIN, "busy"),
        _ => (Exit::BUG, "bug"),
    }
}

fn of_listen(error: &io::Error) -> (Exit, &'static str) {
    match error.kind() {
        io::ErrorKind::AddrInUse => (Exit::TRY_AGAIN, "busy"),
        io::ErrorKind::PermissionDenied => (Exit::NOT_PERMITTED, "denied"),
        _ => (Exit::CONFIG, "config"),
    }
}

fn of_gateway(error: &GatewayError) -> (Exit, &'static str) {
    match error {
        GatewayError::Listen { source, .. } => of_listen(source),
        GatewayError::ReadToken { .. } | GatewayError::Thread(_) => (Exit::LOCAL_IO, "io"),
        _ => (Exit::CONFIG, "config"),
    }
}

fn of_shm(error: &ShmError) -> (Exit, &'static str) {
    let (code, kind) = error.exit_code_and_kind();
    (Exit::from_code(code), kind)
}

/// Classifies an I/O error. If it merely wraps an error from the client library, the wrapped error
/// determines the exit code.
fn of_io(error: &io::Error) -> (Exit, &'static str) {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<mcomp_client::Error>());
    inner.map_or((Exit::LOCAL_IO, "io"), of_client)
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context;

    fn classified(error: impl Into<anyhow::Error>) -> (u8, &'static str, &'static str) {
        let report = ErrorReport::of(&error.into());
        (report.exit.code(), report.kind, report.outcome())
    }

    fn server() -> (u32, String, String) {
        (1, "127.0.0.1:7402".into(), "no reply".into())
    }

    #[test]
    fn client_errors_keep_code_word_and_outcome() {
        use mcomp_client::Error;
        let (server, address, message) = server();
        let error = mcomp_client::ServerError {
            server,
            address,
            message,
            cause: mcomp_client::Cause::Other,
        };
        let unavailable = Error::Unavailable(error.clone().into());
        assert_eq!(classified(unavailable.clone()), (69, "unavailable", "fail"));
        assert_eq!(
            classified(io::Error::from(unavailable)),
            (69, "unavailable", "fail")
        );
        assert_eq!(
            classified(Error::Unknown(error.into())),
            (2, "unknown", "unknown")
        );
        assert_eq!(
            classified(Error::OutOfRange {
                addr: 9,
                len: 1,
                size: 9
            }),
            (64, "out_of_range", "fail")
        );
    }

    #[test]
    fn start_errors_have_distinct_exit_codes() {
        assert_eq!(
            classified(StartError::NoSuchServer { id: 9, last: 2 }),
            (78, "config", "fail")
        );
        let path = std::path::PathBuf::from("/dev/shm/mcomp.demo.0");
        let busy = ShmError::Busy {
            path: path.clone(),
            pid: 7,
        };
        assert_eq!(classified(StartError::Segment(busy)), (75, "busy", "fail"));
        let unfinished = ShmError::Unfinished { path: path.clone() };
        assert_eq!(
            classified(StartError::Segment(unfinished)),
            (75, "busy", "fail")
        );
        let layout = ShmError::Layout {
            path: path.clone(),
            found: 1,
            ours: 2,
        };
        assert_eq!(
            classified(StartError::Segment(layout)),
            (76, "version", "fail")
        );
        let too_small = StartError::FileSize {
            needed_bytes: 2 << 20,
            limit_bytes: 1 << 20,
        };
        assert_eq!(classified(too_small), (78, "config", "fail"));
        let foreign = ShmError::Foreign {
            path,
            owner: 0,
            ours: 1000,
        };
        assert_eq!(classified(foreign), (77, "denied", "fail"));
    }

    #[test]
    fn file_and_config_errors_have_their_codes() {
        let folder = std::path::PathBuf::from("snapshots");
        let missing = FileError::NotFound {
            name: "x".into(),
            folder: folder.clone(),
        };
        assert_eq!(classified(missing), (1, "not_found", "fail"));
        let chain = FileError::Chain {
            path: folder,
            why: "its parent is missing".into(),
        };
        assert_eq!(classified(chain), (65, "bad_data", "fail"));
        let unauthenticated = FileError::Unauthenticated {
            path: "x.mcs".into(),
            why: "it is not signed".into(),
        };
        assert_eq!(classified(unauthenticated), (77, "denied", "fail"));
        assert_eq!(
            classified(ConfigError::NotFound {
                looked: Vec::new(),
                skipped: Vec::new(),
                running: Vec::new(),
            }),
            (78, "config", "fail")
        );
        assert_eq!(classified(io::Error::other("disk")), (74, "io", "fail"));
        assert_eq!(classified(CliError::usage("wrong")), (64, "usage", "fail"));
        assert_eq!(classified(anyhow::anyhow!("surprise")), (70, "bug", "fail"));
    }

    #[test]
    fn message_has_context_and_no_repeated_causes() {
        let error = Err::<(), _>(CliError::io(
            "open image.bin",
            &io::Error::other("it is full"),
        ));
        let error = error.context("writing to address 64").unwrap_err();
        assert_eq!(
            ErrorReport::of(&error).message,
            "writing to address 64: cannot open image.bin: it is full"
        );
    }

    #[test]
    fn closed_stdout_is_found_inside_other_errors() {
        let gone = || io::Error::new(io::ErrorKind::BrokenPipe, ReaderGone);
        let by_client = mcomp_client::Error::Io {
            what: "writing",
            source: std::sync::Arc::new(gone()),
        };
        assert!(is_reader_gone(&gone().into()));
        assert!(is_reader_gone(&by_client.into()));
        assert!(!is_reader_gone(
            &io::Error::from(io::ErrorKind::BrokenPipe).into()
        ));
    }
}
