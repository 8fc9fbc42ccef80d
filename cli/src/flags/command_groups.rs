//! Groups the subcommands by purpose, for `mcomp --help` and the REPL's help. clap cannot group
//! subcommands itself, so we generate that part of the help text.

use clap::Subcommand;

use super::Command;

/// Each heading of the help text with its subcommands, in display order.
pub(crate) const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    (
        "Common commands",
        &[
            "demo", "scratch", "config", "up", "status", "read", "write", "fill", "snapshot",
            "restore", "gateway", "bench", "purge",
        ],
    ),
    ("Diagnosis", &["health", "top", "doctor"]),
    (
        "Memory",
        &["copy", "compare", "cas", "add", "swap", "watch", "run"],
    ),
    (
        "Allocations and locks",
        &[
            "alloc", "free", "realloc", "ls", "stat", "gc", "lease", "lock", "session", "map",
        ],
    ),
    (
        "Several machines",
        &["init", "join", "member", "bundle", "secret"],
    ),
    (
        "Operation",
        &["ok-to-stop", "kill", "freeze", "thaw", "start"],
    ),
    ("Single processes", &["server", "snapshotter", "pager"]),
    ("Tools", &["repl", "shell", "completion", "man"]),
];

/// Builds the clap template for `mcomp --help`, replacing clap's flat list of subcommands with our
/// grouped list.
pub(super) fn help_template() -> String {
    let commands = Command::augment_subcommands(clap::Command::new("mcomp"));
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        template += &format!("{heading}:\n");
        for name in *names {
            let about = commands
                .find_subcommand(name)
                .and_then(clap::Command::get_about);
            let about =
                about.unwrap_or_else(|| panic!("{name} is a subcommand with a description"));
            template += &format!("  {name:<12} {about}\n");
        }
        template += "\n";
    }
    template + "Options:\n{options}{after-help}"
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::Cli;
    use super::*;

    #[test]
    fn each_subcommand_is_in_one_group() {
        let command = Cli::command();
        let mut defined: Vec<&str> = command
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = COMMAND_GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(defined, grouped);
    }

    #[test]
    fn descriptions_fit_into_80_columns() {
        for line in help_template().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }
}
