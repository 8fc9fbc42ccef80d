//! Splits a REPL line into words the way a shell would. Whitespace separates words, quotes group
//! them, a backslash escapes the next character, and `#` at the start of a word begins a comment.
//!
//! Variables, globs, pipes and redirections are not supported.

use crate::exit::CliError;

/// Splits `line` into words. Fails on an unclosed quote or a trailing backslash.
pub(super) fn words(line: &str) -> Result<Vec<String>, CliError> {
    let mut words = Vec::new();
    let mut rest = line.char_indices().peekable();
    while let Some((_, first)) = rest.peek().copied() {
        if first.is_whitespace() {
            rest.next();
        } else if first == '#' {
            break;
        } else {
            words.push(word(&mut rest)?);
        }
    }
    Ok(words)
}

fn word(rest: &mut std::iter::Peekable<std::str::CharIndices<'_>>) -> Result<String, CliError> {
    let mut word = String::new();
    while let Some((at, c)) = rest.next_if(|(_, c)| !c.is_whitespace()) {
        match c {
            '\'' | '"' => quoted(rest, (at, c), &mut word)?,
            '\\' => word.push(rest.next().ok_or_else(nothing_escaped)?.1),
            c => word.push(c),
        }
    }
    Ok(word)
}

/// Appends the characters up to the closing quote to `word`. `at` is the byte position of the
/// opening quote, for the error message.
fn quoted(
    rest: &mut impl Iterator<Item = (usize, char)>,
    (at, quote): (usize, char),
    word: &mut String,
) -> Result<(), CliError> {
    while let Some((_, c)) = rest.next() {
        match c {
            c if c == quote => return Ok(()),
            '\\' if quote == '"' => match rest.next().ok_or_else(nothing_escaped)?.1 {
                c @ ('"' | '\\') => word.push(c),
                c => word.extend(['\\', c]),
            },
            c => word.push(c),
        }
    }
    Err(CliError::usage(format!(
        "the {quote} at byte {at} of the line has no closing quote: add one, or write \\{quote}"
    )))
}

fn nothing_escaped() -> CliError {
    CliError::usage("the line ends with a backslash: write \\\\ for a backslash")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_like_in_a_shell() {
        for (line, expected) in [
            ("", &[][..]),
            ("  \t ", &[]),
            ("r 0 5", &["r", "0", "5"]),
            (" w\t0  5 'two words' ", &["w", "0", "5", "two words"]),
            (r#"a"b c"'d e'f"#, &["ab cd ef"]),
            (r#"'' """#, &["", ""]),
            (r"two\ words \' \\ \#", &["two words", "'", r"\", "#"]),
            (r#""\"quoted\" \\ \n""#, &[r#""quoted" \ \n"#]),
            (r"'\'", &[r"\"]),
            ("t # all of them", &["t"]),
            ("# nothing", &[]),
            ("a#b 'c # d'", &["a#b", "c # d"]),
            (
                "$HOME *.bin > x | y",
                &["$HOME", "*.bin", ">", "x", "|", "y"],
            ),
            ("w 0 4 ä𝄞", &["w", "0", "4", "ä𝄞"]),
        ] {
            assert_eq!(words(line).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn open_quotes_are_reported_with_their_position() {
        for (line, part) in [
            ("w 0 5 'two", "the ' at byte 6"),
            (r#"a "b 'c'"#, "the \" at byte 2"),
            (r#""a\""#, "the \" at byte 0"),
            ("a\\", "backslash"),
            ("\"a\\", "backslash"),
        ] {
            let message = words(line).unwrap_err().to_string();
            assert!(message.contains(part), "{line}: {message}");
        }
    }
}
