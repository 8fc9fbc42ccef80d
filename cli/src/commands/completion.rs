//! `mcomp completion`: prints a tab completion script for bash, zsh or fish.

use std::io::Write;

use clap::CommandFactory;
use clap_complete::{Shell, generate};

use crate::exit::Exit;
use crate::flags::{Cli, CompletionArgs, CompletionShell};
use crate::output::Stdout;

pub(crate) fn run(args: &CompletionArgs) -> anyhow::Result<Exit> {
    let shell = match args.shell {
        CompletionShell::Bash => Shell::Bash,
        CompletionShell::Zsh => Shell::Zsh,
        CompletionShell::Fish => Shell::Fish,
    };
    // `generate` panics if a write fails, as it would on a closed stdout, so we let it write to a
    // buffer.
    let mut script = Vec::new();
    generate(shell, &mut Cli::command(), "mcomp", &mut script);
    let mut stdout = Stdout::lock();
    stdout.write_all(&script)?;
    stdout.flush()?;
    Ok(Exit::DONE)
}
