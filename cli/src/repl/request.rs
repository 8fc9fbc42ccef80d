//! Parses a REPL line into a command.
//!
//! Addresses and sizes have the same syntax as on the `mcomp` command line. In the short commands
//! `w` and `r`, the word after the address can be either a size or a file name. We treat it as a
//! size if it parses as one, so a file called `64` must be written as `./64`.

use std::path::PathBuf;

use super::words::words;
use crate::exit::{CliError, Exit};
use crate::flags::value::{self, AddressArg};

/// The largest SIZE allowed in `w ADDR SIZE DATA`. We need a limit because we pad the data to that
/// size in local memory before writing it.
pub(super) const DATA_LEN_MAX: u64 = 16 << 20;

const WRITE_USAGE: &str = "w ADDR SIZE DATA, or w ADDR FILE [SIZE]";
const READ_USAGE: &str = "r ADDR SIZE, or r ADDR FILE [SIZE]";
const DUMP_USAGE: &str = "d ADDR, or d net";

/// A parsed REPL line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReplCommand {
    /// An empty line or a comment.
    Empty,
    /// `h`: print the list of commands.
    Help,
    /// `exit`: quit the REPL.
    Exit,
    /// `w ADDR SIZE DATA`, with the data padded to SIZE with zeros.
    Write { place: AddressArg, data: Vec<u8> },
    /// `w ADDR FILE [SIZE]`.
    WriteFile {
        place: AddressArg,
        path: PathBuf,
        len: Option<u64>,
    },
    /// `r ADDR SIZE`.
    Read { place: AddressArg, len: u64 },
    /// `r ADDR FILE [SIZE]`.
    ReadFile {
        place: AddressArg,
        path: PathBuf,
        len: Option<u64>,
    },
    /// `d ADDR`.
    Dump { place: AddressArg },
    /// `d net`.
    Net,
    /// A regular `mcomp` subcommand and its arguments, still to be parsed by clap.
    Command(Vec<String>),
}

impl ReplCommand {
    pub(super) fn parse(line: &str) -> Result<ReplCommand, CliError> {
        let mut words = words(line)?;
        // Accept a leading `mcomp`, so that users can paste examples from the documentation.
        if words.first().is_some_and(|word| word == "mcomp") {
            words.remove(0);
        }
        let typed: Vec<&str> = words.iter().map(String::as_str).collect();
        let Some((first, rest)) = typed.split_first() else {
            return Ok(ReplCommand::Empty);
        };
        match (*first, rest) {
            ("h" | "help" | "?", []) => Ok(ReplCommand::Help),
            ("exit" | "quit", []) => Ok(ReplCommand::Exit),
            ("exit" | "quit", [..]) => Err(CliError::usage(format!("{first} takes no arguments"))),
            ("w", rest) => write(rest),
            ("r", rest) => read(rest),
            ("d", ["net"]) => Ok(ReplCommand::Net),
            ("d", [place]) => Ok(ReplCommand::Dump {
                place: parse_place(place)?,
            }),
            ("d", _) => Err(wrong_arguments(DUMP_USAGE)),
            _ => Ok(ReplCommand::Command(expand_alias(words))),
        }
    }
}

/// If the first word is an alias, such as `t` for `ls`, replaces it with the subcommand's full
/// name.
fn expand_alias(mut words: Vec<String>) -> Vec<String> {
    if let Some(first) = words.first_mut() {
        let name = match first.as_str() {
            "h" | "?" => "help",
            "t" => "ls",
            "m" => "alloc",
            "f" => "free",
            "revive" => "start",
            _ => return words,
        };
        *first = name.to_owned();
    }
    words
}

fn write(words: &[&str]) -> Result<ReplCommand, CliError> {
    let [place, second, rest @ ..] = words else {
        return Err(wrong_arguments(WRITE_USAGE));
    };
    let place = parse_place(place)?;
    match (value::size(second), rest) {
        (Ok(len), [data]) => Ok(ReplCommand::Write {
            place,
            data: padded(data, len)?,
        }),
        (Ok(_), []) => {
            let text = format!(
                "{second:?} is a size, and the data is missing: write {WRITE_USAGE}; for a file, \
                 ./{second}"
            );
            Err(CliError::usage(text))
        }
        (Ok(_), _) => Err(CliError::usage(format!(
            "data with spaces needs quotes, such as 'a b': write {WRITE_USAGE}"
        ))),
        (Err(_), _) => Ok(ReplCommand::WriteFile {
            place,
            path: second.into(),
            len: file_size(second, rest, WRITE_USAGE)?,
        }),
    }
}

fn read(words: &[&str]) -> Result<ReplCommand, CliError> {
    let [place, second, rest @ ..] = words else {
        return Err(wrong_arguments(READ_USAGE));
    };
    let place = parse_place(place)?;
    match (value::size(second), rest) {
        (Ok(len), []) => Ok(ReplCommand::Read { place, len }),
        (Ok(_), _) => {
            let text = format!(
                "{second:?} is a size, so it must be the last word: write {READ_USAGE}; for a \
                 file, ./{second}"
            );
            Err(CliError::usage(text))
        }
        (Err(_), _) => Ok(ReplCommand::ReadFile {
            place,
            path: second.into(),
            len: file_size(second, rest, READ_USAGE)?,
        }),
    }
}

/// Parses the optional SIZE in `rest`, the words after a file name. `file` and the usage summary
/// `form` only appear in the error message.
fn file_size(file: &str, rest: &[&str], form: &str) -> Result<Option<u64>, CliError> {
    match rest {
        [] => Ok(None),
        [size] => value::size(size).map(Some).map_err(|message| {
            CliError::usage(format!("{file:?} is a file, and {message}: write {form}"))
        }),
        _ => Err(wrong_arguments(form)),
    }
}

/// Pads `data` with zeros to `len` bytes. Fails if the data is longer than that, or if `len` is too
/// large.
fn padded(data: &str, len: u64) -> Result<Vec<u8>, CliError> {
    let mut data = data.as_bytes().to_vec();
    let too_large = |text| CliError::new(Exit::USAGE, "too_large", text);
    if len > DATA_LEN_MAX {
        let text = format!(
            "{len} bytes are too many for one line (at most {DATA_LEN_MAX}): use a file or fill"
        );
        return Err(too_large(text));
    }
    if data.len() as u64 > len {
        return Err(too_large(format!(
            "the data has {} bytes, but SIZE is {len}",
            data.len()
        )));
    }
    data.resize(len as usize, 0);
    Ok(data)
}

fn parse_place(text: &str) -> Result<AddressArg, CliError> {
    value::place(text).map_err(CliError::usage)
}

fn wrong_arguments(form: &str) -> CliError {
    CliError::usage(format!(
        "the arguments are wrong: write {form}; h lists all commands"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(words: &str) -> ReplCommand {
        ReplCommand::Command(words.split_whitespace().map(str::to_owned).collect())
    }

    fn named(name: &str) -> AddressArg {
        AddressArg::Named {
            name: name.to_owned(),
            from: 0,
            to: None,
        }
    }

    #[test]
    fn short_and_long_commands_are_parsed() {
        for (line, request) in [
            ("", ReplCommand::Empty),
            ("  # nothing", ReplCommand::Empty),
            ("mcomp", ReplCommand::Empty),
            ("h", ReplCommand::Help),
            ("?", ReplCommand::Help),
            ("exit", ReplCommand::Exit),
            ("t", command("ls")),
            ("t --json", command("ls --json")),
            ("m 64KiB --name a", command("alloc 64KiB --name a")),
            ("f 0x1000", command("free 0x1000")),
            ("h lease", command("help lease")),
            ("kill 1", command("kill 1")),
            ("revive 1", command("start 1")),
            ("mcomp read 0 5", command("read 0 5")),
            ("frobnicate", command("frobnicate")),
        ] {
            assert_eq!(ReplCommand::parse(line).unwrap(), request, "{line}");
        }
    }

    #[test]
    fn word_after_the_address_is_a_size_or_a_file() {
        let place = || AddressArg::Addr(4096);
        let data = b"a b".to_vec();
        for (line, request) in [
            (
                "w 0x1000 3 'a b'",
                ReplCommand::Write {
                    place: place(),
                    data: data.clone(),
                },
            ),
            (
                "w 4KiB 5 'a b'",
                ReplCommand::Write {
                    place: place(),
                    data: [&data[..], &[0, 0]].concat(),
                },
            ),
            (
                "w 4096 2 64",
                ReplCommand::Write {
                    place: place(),
                    data: b"64".to_vec(),
                },
            ),
            (
                "w 4096 0 ''",
                ReplCommand::Write {
                    place: place(),
                    data: Vec::new(),
                },
            ),
            (
                "w a a.bin",
                ReplCommand::WriteFile {
                    place: named("a"),
                    path: "a.bin".into(),
                    len: None,
                },
            ),
            (
                "w 4096 ./64",
                ReplCommand::WriteFile {
                    place: place(),
                    path: "./64".into(),
                    len: None,
                },
            ),
            (
                "w 4096 a.bin 1K",
                ReplCommand::WriteFile {
                    place: place(),
                    path: "a.bin".into(),
                    len: Some(1024),
                },
            ),
            (
                "r 4096 1K",
                ReplCommand::Read {
                    place: place(),
                    len: 1024,
                },
            ),
            (
                "r 4096 'a b'",
                ReplCommand::ReadFile {
                    place: place(),
                    path: "a b".into(),
                    len: None,
                },
            ),
            (
                "r a a.bin 7",
                ReplCommand::ReadFile {
                    place: named("a"),
                    path: "a.bin".into(),
                    len: Some(7),
                },
            ),
            ("d a", ReplCommand::Dump { place: named("a") }),
            ("d net", ReplCommand::Net),
            (
                "d net+0",
                ReplCommand::Dump {
                    place: named("net"),
                },
            ),
        ] {
            assert_eq!(ReplCommand::parse(line).unwrap(), request, "{line}");
        }
    }

    #[test]
    fn errors_show_the_right_form() {
        for (line, part) in [
            ("w", "w ADDR SIZE DATA"),
            ("w 0", "w ADDR FILE [SIZE]"),
            ("w 0 5", "./5"),
            ("w 0 5 two words", "needs quotes"),
            ("w 0 2 abc", "3 bytes, but SIZE is 2"),
            ("w 0 17MiB x", "use a file"),
            ("w 0 a.bin five", "\"five\""),
            ("w 0 a.bin 5 6", "w ADDR FILE [SIZE]"),
            ("w -1 5 x", "\"-1\""),
            ("r 0", "r ADDR SIZE"),
            ("r 0 5 6", "./5"),
            ("r 0 a.bin x", "\"x\""),
            ("d", "d net"),
            ("d 0 5", "d ADDR"),
            ("d 1x", "\"1x\""),
            ("exit 0", "no arguments"),
            ("w 0 5 'x", "no closing quote"),
        ] {
            let message = ReplCommand::parse(line).unwrap_err().to_string();
            assert!(message.contains(part), "{line}: {message}");
        }
    }
}
