//! The REPL's help text, and the explanations for subcommands that cannot run inside the REPL.

use crate::flags::{COMMAND_GROUPS, Command};

/// The fixed first part of the help text that `h` prints.
const SHORT_COMMANDS: &str = "\
h [COMMAND]           show this list, or the help of a command
t                     list all allocations
m SIZE                allocate memory and print its address; accepts alloc's flags, such as --name
f ADDR                free an allocation
w ADDR SIZE DATA      write DATA, followed by zeros up to SIZE
w ADDR FILE [SIZE]    write a file, or its first SIZE bytes
r ADDR SIZE           read as text
r ADDR FILE [SIZE]    read to a file; without SIZE, up to the end of the allocation
d ADDR                hexdump of the allocation at ADDR, or of 256 bytes without an allocation
d net                 list the servers with address, state and leader
kill ID, revive ID    kill a server of the running `mcomp up`, start it again
exit                  end the REPL, like Ctrl-D

ADDR is a number, NAME, NAME+64 or NAME[0:64]. SIZE is a number, optionally with K, M, G, KiB, MiB
or GiB. If a file name looks like a size, write ./64. Quote words that contain spaces.

These commands accept the same flags as outside of the REPL:
";

/// Subcommands that are left out of help and completion, because they cannot run in the REPL
/// (except for `up --restart`).
const EXCLUDED: &[&str] = &[
    "repl",
    "shell",
    "up",
    "server",
    "snapshotter",
    "gateway",
    "pager",
    "top",
    "demo",
    "scratch",
    "watch",
    "run",
];

/// Builds the help text that `h` prints.
pub(super) fn text() -> String {
    let mut text = SHORT_COMMANDS.to_owned();
    for (heading, names) in COMMAND_GROUPS {
        let names: Vec<&str> = names
            .iter()
            .copied()
            .filter(|name| is_allowed(name))
            .collect();
        if !names.is_empty() {
            text += &format!("  {heading}: {}\n", names.join(" "));
        }
    }
    text.trim_end().to_owned()
}

/// Returns whether a subcommand can run in the REPL.
pub(super) fn is_allowed(name: &str) -> bool {
    !EXCLUDED.contains(&name)
}

/// Explains why `command` cannot run in the REPL, or returns `None` if it can.
pub(super) fn rejection(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Repl => "`repl` does not work in the REPL",
        Command::Shell => "`shell` reads its own lines: run `mcomp shell` outside of the REPL",
        // `up --restart` is allowed, because it only sends a request to the running `mcomp up`.
        Command::Up(args) if args.restart.is_empty() => {
            "`up` never finishes: run `mcomp up` in another terminal"
        }
        Command::Watch(_) => "`watch` never finishes: run `mcomp watch` in another terminal",
        Command::Server(_) => "`server` never finishes: run `mcomp server` in another terminal",
        Command::Snapshotter(_) => {
            "`snapshotter` never finishes: run `mcomp snapshotter` in another terminal"
        }
        Command::Pager(_) => "`pager` never finishes: run `mcomp pager` in another terminal",
        Command::Gateway(_) => "`gateway` never finishes: run `mcomp gateway` in another terminal",
        Command::Top => "`top` takes over the whole terminal: run `mcomp top` in another one",
        Command::Demo(_) => "`demo` uses its own cluster: run `mcomp demo` outside of the REPL",
        Command::Run(_) => "`run` exits when its program does: run `mcomp run` outside of the REPL",
        Command::Scratch(_) => {
            "`scratch` uses its own cluster: run `mcomp scratch` outside of the REPL"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_all_allowed_commands() {
        let text = text();
        let (_, long) = text
            .split_once("outside of the REPL:")
            .expect("a list of commands");
        let words: Vec<&str> = long.split_whitespace().collect();
        for name in COMMAND_GROUPS.iter().flat_map(|(_, names)| *names) {
            assert_eq!(words.contains(name), is_allowed(name), "{name}");
        }
    }
}
