//! Text of clients and peers in a form that is safe to show.
//!
//! Labels, names and error messages may contain characters that drive a terminal, begin a forged
//! line, or reverse the direction of a line. Values keep these characters. Each output escapes them
//! with the functions of this module.
//!
//! Leaves out letters that look alike, and scripts that are written from right to left.

use std::fmt::Write;

/// Whether a character acts on the text around it: a control character, a separator of lines or
/// paragraphs, or a control of the direction. gateway/page/text.js has the same list.
pub fn is_unsafe(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{206f}')
}

/// The text as one line. Unsafe characters become escapes such as `\n` and `\u{202e}`.
pub fn line(text: &str) -> String {
    escape(text, |escaped, letter| {
        escaped.extend(letter.escape_default())
    })
}

/// Like [`line()`], but keeps newlines. The caller passes each foreign part of the text through
/// [`line()`] first.
pub fn lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(line).collect();
    lines.join("\n")
}

/// JSON with the same values, in which unsafe characters are `\uXXXX`.
pub fn json(text: &str) -> String {
    escape(text, |escaped, letter| match letter {
        // Valid JSON has these only as white space.
        '\0'..' ' => escaped.push(letter),
        _ => write!(escaped, "\\u{:04x}", u32::from(letter)).expect("a string takes any text"),
    })
}

fn escape(text: &str, push_unsafe: impl Fn(&mut String, char)) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if is_unsafe(letter) {
            push_unsafe(&mut escaped, letter);
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_characters_become_escapes() {
        assert_eq!(
            line("a\x1b[2J\r\n\x7f\u{9b}\u{202e}\u{2066}"),
            r"a\u{1b}[2J\r\n\u{7f}\u{9b}\u{202e}\u{2066}"
        );
        assert_eq!(lines("a\r\nb\u{2028}\n"), "a\\r\nb\\u{2028}\n");
        assert_eq!(
            json("[\"\\\\\u{202e}\x7f\u{85}\"]\n"),
            "[\"\\\\\\u202e\\u007f\\u0085\"]\n"
        );
    }

    #[test]
    fn other_text_is_unchanged() {
        let text = "memória 日本語 שלום 👩\u{200d}🔬 'a' \"b\" \\";
        assert_eq!([line(text), lines(text), json(text)], [text; 3]);
    }
}
