//! `mcomp man`: generates a man page for each command, from the same definitions as `--help`.

use std::path::Path;
use std::{fs, io};

use clap::builder::Resettable;
use clap::{Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use serde_json::json;

use crate::exit::{CliError, Exit};
use crate::flags::{Cli, ManArgs};
use crate::globals::Globals;
use crate::output;

pub(crate) fn run(globals: &Globals, args: &ManArgs) -> anyhow::Result<Exit> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let written = fs::create_dir_all(&args.dir).and_then(|()| write_pages(&command, &args.dir));
    written.map_err(|error| {
        CliError::io(
            format_args!("write man pages to {}", args.dir.display()),
            &error,
        )
    })?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "path": args.dir.display().to_string()}))?;
    }
    Ok(Exit::DONE)
}

/// Writes the man pages of a command and, recursively, its subcommands. The text that `--help`
/// prints below the flags is split into the DESCRIPTION and EXAMPLES sections.
fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let [about, help] = [command.get_about(), command.get_after_help()]
        .map(|text| text.cloned().unwrap_or_default());
    let help = help.to_string();
    let (before, rest) = help.split_once("Examples:\n").unwrap_or((&help, ""));
    let (examples, after) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let description = format!("{about}.\n\n{before}{after}").trim_end().to_owned();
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
