//! Helpers for composing messages: pluralized counts, lists of IDs, and shell-quoted paths.

use std::path::Path;

use mcomp_config::{Config, format_size};

/// Describes the configured memory, to follow a number of servers: "x 64 MiB = 192 MiB".
pub fn memory_of_servers(config: &Config) -> String {
    if config.is_on_demand() {
        "with memory on demand".to_owned()
    } else {
        format!(
            "x {} = {}",
            format_size(config.k()),
            format_size(config.space())
        )
    }
}

/// Formats a number with a pluralized noun, such as `1 file` or `2 files`.
pub fn count(number: usize, noun: &str) -> String {
    count_of(number, noun, &format!("{noun}s"))
}

/// Like [`count`], for nouns with an irregular plural.
pub fn count_of(number: usize, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Formats a noun followed by a list of IDs, such as `server 3` or `servers 0, 1, 2`.
pub fn id_list(ids: &[u32], singular: &str, plural: &str) -> String {
    let list: Vec<String> = ids.iter().map(u32::to_string).collect();
    format!(
        "{} {}",
        if ids.len() == 1 { singular } else { plural },
        list.join(", ")
    )
}

/// Quotes a path, if necessary, so that it can be pasted into a shell command.
pub fn shell_quoted(path: &Path) -> String {
    mcomp_wire::shell_word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nouns_agree_with_numbers() {
        assert_eq!(
            (count(1, "file"), count(2, "file")),
            ("1 file".to_owned(), "2 files".to_owned())
        );
        assert_eq!(id_list(&[3], "server", "servers"), "server 3");
        assert_eq!(id_list(&[0, 1], "server", "servers"), "servers 0, 1");
    }

    #[test]
    fn paths_are_quoted_for_the_shell() {
        assert_eq!(
            shell_quoted(Path::new("/etc/mcomp/mcomp.cfg")),
            "/etc/mcomp/mcomp.cfg"
        );
        assert_eq!(shell_quoted(Path::new("/a b/$x")), "'/a b/$x'");
        assert_eq!(shell_quoted(Path::new("it's")), r"'it'\''s'");
    }
}
