//! Parts of sentences: counted nouns, lists of ids, and quoted paths.

use std::path::Path;

/// `1 file` or `2 files`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    count_of(number, noun, &format!("{noun}s"))
}

/// The number and the noun, for nouns with an irregular plural.
pub(crate) fn count_of(number: usize, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// `server 3` or `servers 0, 1, 2`.
pub(crate) fn id_list(ids: &[u32], singular: &str, plural: &str) -> String {
    let list: Vec<String> = ids.iter().map(u32::to_string).collect();
    format!(
        "{} {}",
        if ids.len() == 1 { singular } else { plural },
        list.join(", ")
    )
}

/// A path as an argument for a shell.
pub(crate) fn shell_quoted(path: &Path) -> String {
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
