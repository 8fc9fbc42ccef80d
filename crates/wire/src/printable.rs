//! Escapes text from clients and peers so that it is safe to display.
//!
//! Labels, names and error messages can contain characters that control a terminal, forge an extra
//! line of output, or reverse the direction of the text. We store such values unchanged, and escape
//! them with these functions wherever they are printed.
//!
//! This doesn't protect against look-alike letters, or against confusion caused by scripts that are
//! naturally written from right to left.

use std::fmt::Write;

/// Whether a character affects how the surrounding text is displayed: a control character, a line
/// or paragraph separator, or a bidirectional formatting character. Keep this list in sync with
/// `gateway/page/text.js`.
pub fn is_unsafe(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{206f}')
}

/// Escapes `text` for printing on a single line. Unsafe characters become escape sequences such as
/// `\n` and `\u{202e}`.
pub fn line(text: &str) -> String {
    escape(text, |escaped, character| {
        escaped.extend(character.escape_default())
    })
}

/// Like [`line()`], but preserves newlines. The caller must first pass every untrusted part of the
/// text through [`line()`], or that part could forge extra lines.
pub fn lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(line).collect();
    lines.join("\n")
}

/// Replaces the unsafe characters in a JSON document with `\uXXXX` escapes. The result still
/// decodes to the same values.
pub fn json(text: &str) -> String {
    escape(text, |escaped, character| match character {
        // In valid JSON, ASCII control characters can only be whitespace between tokens, where an
        // escape would be a syntax error.
        '\0'..' ' => escaped.push(character),
        _ => write!(escaped, "\\u{:04x}", u32::from(character)).expect("a string takes any text"),
    })
}

fn escape(text: &str, push_unsafe: impl Fn(&mut String, char)) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unsafe(character) {
            push_unsafe(&mut escaped, character);
        } else {
            escaped.push(character);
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
