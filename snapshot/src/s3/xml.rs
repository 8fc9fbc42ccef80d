//! A minimal parser for the XML in object store replies, which yields each element's path and text.
//!
//! We ignore attributes and namespaces, because stores disagree about them, and reject document
//! type declarations.

use xmlparser::{ElementEnd, Reference, Stream, Token, Tokenizer};

/// Maximum nesting depth of elements. A bucket listing needs four levels.
const MAX_DEPTH: usize = 8;

/// Parses a document, calling `on_element` at the end of each element with its path (the element
/// names from the root down) and its text.
///
/// Returns the root element's name, or `None` if the document is malformed or truncated. In that
/// case the caller must discard whatever `on_element` received.
pub(super) fn visit(body: &[u8], mut on_element: impl FnMut(&[&str], String)) -> Option<&str> {
    // A store can send leading whitespace to keep the connection alive during a slow operation.
    let document = str::from_utf8(body).ok()?.trim_start();
    let mut path = Vec::new();
    let mut text = String::new();
    let mut root = None;
    for token in Tokenizer::from(document) {
        match token.ok()? {
            Token::ElementStart { local, .. } if path.len() < MAX_DEPTH => {
                path.push(local.as_str());
                text.clear();
            }
            Token::ElementEnd {
                end: ElementEnd::Open,
                ..
            } => {}
            Token::ElementEnd {
                end: ElementEnd::Close(_, name),
                ..
            } if path.last() != Some(&name.as_str()) => {
                return None;
            }
            Token::ElementEnd { .. } => {
                on_element(&path, std::mem::take(&mut text));
                root = path.pop();
            }
            Token::Text { text: escaped } => unescape(escaped.as_str(), &mut text)?,
            Token::Cdata { text: plain, .. } => text.push_str(plain.as_str()),
            Token::Declaration { .. } | Token::Attribute { .. } | Token::Comment { .. } => {}
            _ => return None,
        }
    }
    root.filter(|_| path.is_empty())
}

/// Returns the text of the root's child element `name`, or an empty string if there is no such
/// child. Returns `None` unless the document is well-formed and its root element is `root`.
pub(super) fn field(body: &[u8], root: &str, name: &str) -> Option<String> {
    let mut found = String::new();
    let on_element = |path: &[&str], text| {
        if path == [root, name] {
            found = text;
        }
    };
    (visit(body, on_element)? == root).then_some(found)
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

fn unescape(mut escaped: &str, text: &mut String) -> Option<()> {
    while let Some(at) = escaped.find('&') {
        text.push_str(&escaped[..at]);
        let mut rest = Stream::from(&escaped[at..]);
        let Reference::Char(character) = rest.try_consume_reference()? else {
            return None;
        };
        text.push(character);
        escaped = &escaped[at + rest.pos()..];
    }
    text.push_str(escaped);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_unescaped() {
        let body = b"\n <?xml version='1.0'?>\n<a xmlns='n'><c><b>no</b></c>\
                     <b>x&amp;&#34;<![CDATA[<]]></b><d/></a>\n";
        assert_eq!(field(body, "a", "b").as_deref(), Some("x&\"<"));
        assert_eq!(field(body, "other", "b"), None);
    }

    #[test]
    fn a_malformed_document_has_no_root() {
        let deep = "<a>".repeat(100_000) + &"</a>".repeat(100_000);
        let with_type = "<!DOCTYPE a [<!ENTITY e 'x'>]><a>&e;</a>";
        for bad in [
            "",
            " \n",
            "<a>",
            "<a><b></b>",
            "<a><b></a></b>",
            "<a/><a/>",
            "<a>&e;</a>",
            with_type,
            &deep,
        ] {
            assert_eq!(visit(bad.as_bytes(), |_, _| ()), None, "{bad:.50}");
        }
    }
}
