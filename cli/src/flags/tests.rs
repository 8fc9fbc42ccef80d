//! Tests of the command line arguments.

use clap::CommandFactory;
use clap::error::ErrorKind;

use super::*;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("mcomp").chain(line.split_whitespace()))
}

fn source(line: &str) -> InputSource {
    match parse(line).unwrap().command {
        Command::Write(args) => args.source.into_source(),
        other => panic!("{other:?} is no write"),
    }
}

#[test]
fn definition_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn global_flags_may_follow_the_subcommand() {
    for line in [
        "--json -q --config x.cfg --timeout 3s status",
        "status --json -q --config x.cfg --timeout 3s",
    ] {
        let global = parse(line).unwrap().global;
        assert!(global.json && global.quiet, "{line}");
        assert_eq!(global.config, Some("x.cfg".into()), "{line}");
        assert_eq!(global.timeout, Some(Duration::from_secs(3)), "{line}");
    }
    assert_eq!(parse("-v config show -vv").unwrap().global.verbose, 2);
    assert_eq!(
        parse("snapshot create --incremental --base-dir x")
            .unwrap()
            .global
            .base_dir,
        Some("x".into())
    );
}

#[test]
fn a_write_has_exactly_one_source() {
    assert_eq!(
        source("write 0 hello"),
        InputSource::Bytes(b"hello".to_vec())
    );
    assert_eq!(
        source("write 0 --hex 00ff"),
        InputSource::Bytes(vec![0, 255])
    );
    assert_eq!(source("write 0 --file a"), InputSource::File("a".into()));
    assert_eq!(source("write 0 -"), InputSource::Stdin);
    assert_eq!(source("write 0 --file -"), InputSource::Stdin);
    assert_eq!(
        source("write 0 -- --dashes"),
        InputSource::Bytes(b"--dashes".to_vec())
    );
    for line in [
        "write 0",
        "write 0 a --hex 00",
        "write 0 a --file b",
        "write 0 --hex 0",
        "write",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn a_delta_may_be_negative() {
    for (line, delta) in [
        ("add 0 -1", u64::MAX),
        ("add 0 0x10", 16),
        ("add 0 -- -2", u64::MAX - 1),
    ] {
        match parse(line).unwrap().command {
            Command::Add(args) => assert_eq!(args.delta, delta, "{line}"),
            other => panic!("{other:?} is no add"),
        }
    }
}

#[test]
fn wrong_arguments_are_rejected() {
    for line in [
        "read -1 5",
        "read 0 5 --format base64",
        "read 1x 5",
        "read name[3:2]",
        "fill 0 16 256",
        "cas 0 1",
        "cas 0 1 -1",
        "swap 0 18446744073709551616",
        "server --id -1",
        "snapshot prune --keep 0",
        "gateway --listen 8080",
        "gateway --listen 127.0.0.1:65536",
        "gateway --max-body 0",
        "gateway --max-body 2GiB",
        "gateway --max-connections 0",
        "snapshot export x",
        "status --timeout 5x",
        "completion csh",
        "config",
        "frobnicate",
        "",
    ] {
        let kind = parse(line).unwrap_err().kind();
        assert!(
            !matches!(kind, ErrorKind::DisplayHelp | ErrorKind::DisplayVersion),
            "{line}"
        );
    }
}

#[test]
fn each_subcommand_has_examples() {
    fn check(command: &clap::Command) {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        assert!(
            help.contains("Examples:"),
            "{} has none",
            command.get_name()
        );
        for subcommand in command.get_subcommands() {
            check(subcommand);
        }
    }
    check(&Cli::command());
}

/// The example lines in the help of all commands.
fn examples() -> Vec<String> {
    let mut lines = Vec::new();
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let (_, examples) = help
            .split_once("Examples:")
            .expect("every command has some");
        for line in examples.lines().filter(|line| line.starts_with("  ")) {
            lines.push(line.to_owned());
        }
        commands.extend(command.get_subcommands().cloned());
    }
    lines
}

/// A wrapped example would be pasted as two commands.
#[test]
fn examples_fit_into_80_columns() {
    for line in examples() {
        assert!(line.len() <= 80, "{line}");
    }
}

/// The manual's command reference shows these examples too. Many of them need other hosts or the
/// reader's own files, so we only check that their arguments are valid.
#[test]
fn examples_are_valid_command_lines() {
    let mut checked = 0;
    for line in examples() {
        // A quoted argument becomes one word.
        let mut parts: Vec<String> = line.split('\'').map(str::to_owned).collect();
        for quoted in parts.iter_mut().skip(1).step_by(2) {
            quoted.retain(char::is_alphanumeric);
        }
        let unquoted = parts.concat();
        // A gap of several spaces introduces a description.
        let unquoted = unquoted.trim().split("  ").next().unwrap_or_default();
        let unquoted = format!(" {unquoted}");

        for command in unquoted.split(['|', '&', ';', '<', '>', '#']) {
            if let Some((_, arguments)) = command.split_once(" mcomp ") {
                if let Err(error) = parse(arguments) {
                    let is_placeholder = error.to_string().contains("invalid value 'ID'");
                    assert!(is_placeholder, "{line}\n{error}");
                }
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "found only {checked} examples");
}

/// Lines that are wrapped by hand look bad in a narrow terminal.
#[test]
fn help_is_not_wrapped_by_hand() {
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let prose = help
            .split("Examples:")
            .next()
            .expect("split gives one part");
        for paragraph in prose.split("\n\n") {
            let lines: Vec<&str> = paragraph.trim().lines().collect();
            let is_set_apart = |pair: &[&str]| pair.iter().any(|line| line.starts_with("  "));
            assert!(
                lines.windows(2).all(is_set_apart),
                "{}: {paragraph}",
                command.get_name()
            );
        }
        commands.extend(command.get_subcommands().cloned());
    }
}
