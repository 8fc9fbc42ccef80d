//! `mcomp man`: generates a man page for each command, or the manual's command reference in
//! Markdown. Both come from the same definitions as `--help`.

use std::path::Path;
use std::{fs, io};

use clap::builder::Resettable;
use clap::{Arg, Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::{COMMAND_GROUPS, Cli, ManArgs};
use crate::globals::Globals;
use crate::output;

pub(crate) fn run(globals: &Globals, args: &ManArgs) -> anyhow::Result<Exit> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let Some(dir) = &args.dir else {
        output::line(markdown(&command).trim_end())?;
        return Ok(Exit::DONE);
    };
    let written = fs::create_dir_all(dir).and_then(|()| write_pages(&command, dir));
    written.map_err(|error| {
        CliError::io(format_args!("write man pages to {}", dir.display()), &error)
    })?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "path": dir.display().to_string()}))?;
    }
    Ok(Exit::DONE)
}

/// Returns a command's description and its examples. `--help` prints both below the flags, apart
/// from the description's first sentence.
fn description_and_examples(command: &Command) -> (String, String) {
    let [about, help] = [command.get_about(), command.get_after_help()]
        .map(|text| text.cloned().unwrap_or_default());
    let help = help.to_string();
    let (before, rest) = help.split_once("Examples:\n").unwrap_or((&help, ""));
    let (examples, after) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let description = format!("{about}.\n\n{before}{after}").trim_end().to_owned();
    (description, examples.to_owned())
}

/// Writes the man pages of a command and, recursively, its subcommands.
fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let (description, examples) = description_and_examples(command);
    let man = Man::new(
        command
            .clone()
            .long_about(description)
            .after_help(Resettable::Reset),
    );
    let man = man.source(concat!("mcomp ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    let mut roff = Roff::new();
    roff.control("SH", ["EXAMPLES"])
        .control("nf", [])
        .text([roman(examples)])
        .control("fi", []);
    roff.to_writer(&mut page)?;
    fs::write(dir.join(man.get_filename()), page)?;
    for subcommand in command.get_subcommands() {
        write_pages(subcommand, dir)?;
    }
    Ok(())
}

/// Describes the global options, and then all commands, grouped as in `mcomp --help`.
fn markdown(root: &Command) -> String {
    let mut text = "## Global options\n\n".to_owned();
    text += "Every command accepts these options, before or after its name.\n\n";
    for argument in root.get_arguments() {
        if argument.is_global_set() {
            text += &argument_item(argument);
        }
    }
    text += "\n";
    for (heading, names) in COMMAND_GROUPS {
        text += &format!("## {heading}\n\n");
        for name in *names {
            let command = root.find_subcommand(name).expect("groups list subcommands");
            text += &command_section(command, "###");
        }
    }
    text
}

/// Describes a command under a heading of the given level, followed by its subcommands.
fn command_section(command: &Command, level: &str) -> String {
    let name = command.get_bin_name().expect("the command has been built");
    let usage = command.clone().render_usage().to_string();
    let usage = code_block("text", usage.trim_start_matches("Usage: "), "       ");
    let (description, examples) = description_and_examples(command);

    let mut paragraphs = description.split("\n\n");
    let summary = paragraphs.next().unwrap_or_default();
    let mut text = format!("{level} {name}\n\n{summary}\n\n{usage}");
    for paragraph in paragraphs {
        let is_sample_output = paragraph.starts_with("  ");
        if is_sample_output {
            text += &code_block("text", paragraph, "  ");
        } else {
            text += &format!("{paragraph}\n\n");
        }
    }

    let mut arguments = String::new();
    for argument in command.get_arguments() {
        let is_global = argument.get_help_heading() == Some("Global options");
        if !is_global && !argument.is_hide_set() && argument.get_id() != "help" {
            arguments += &argument_item(argument);
        }
    }
    if !arguments.is_empty() {
        text += &format!("**Arguments**\n\n{arguments}\n");
    }
    text += "**Examples**\n\n";
    text += &code_block("sh", &examples, "  ");

    for subcommand in command.get_subcommands() {
        text += &command_section(subcommand, &format!("{level}#"));
    }
    text
}

/// Describes an argument or an option as an item of a list.
fn argument_item(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("-{letter}, "));
    let short = short.unwrap_or_default();
    let help = argument.get_help().cloned().unwrap_or_default();
    let mut text = format!("- `{short}{argument}`: {help}");
    if argument.get_action().takes_values()
        && let Some(default) = argument.get_default_values().first()
    {
        text += &format!(" [default: {}]", default.display());
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(" [default: ${}]", variable.display());
    }
    for value in argument.get_possible_values() {
        if let Some(help) = value.get_help() {
            text += &format!("\n  - `{}`: {help}", value.get_name());
        }
    }
    text + "\n"
}

/// Puts lines into a fenced block, without the indentation that they have in `--help`.
fn code_block(language: &str, lines: &str, indentation: &str) -> String {
    let mut block = format!("```{language}\n");
    for line in lines.lines() {
        block += line.strip_prefix(indentation).unwrap_or(line);
        block += "\n";
    }
    block + "```\n\n"
}
