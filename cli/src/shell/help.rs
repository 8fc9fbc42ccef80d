//! Renders the shell's operation table as reference text for `mcomp shell --help`. A test in this
//! file generates docs/reference/shell.md from the same table.

use super::ops::{FieldType, OPERATIONS};

/// Formats all field types and operations as plain text.
pub(super) fn text() -> String {
    let mut text = "Types:".to_owned();
    for kind in types() {
        text += &format!("\n  {}: {}", <&str>::from(kind), kind.form());
    }
    text += "\n\nOperations:";
    for operation in OPERATIONS {
        text += &format!("\n\n{}: {}", operation.op, operation.effect);
        for field in operation.fields {
            let name = field.name;
            let kind = <&str>::from(field.kind);
            let meaning = field.meaning;
            let default = field
                .default
                .map(|default| format!("; default: {default}"))
                .unwrap_or_default();
            text += &format!("\n  {name} ({kind}): {meaning}{default}");
        }
        for field in operation.reply {
            text += &format!(
                "\n  reply {} ({}): {}",
                field.name, field.kind, field.meaning
            );
        }
        text += &format!("\n  {}", operation.example);
    }
    text
}

/// Lists the field types in the order in which the operation table first uses them.
fn types() -> Vec<FieldType> {
    let mut types = Vec::new();
    for field in OPERATIONS.iter().flat_map(|operation| operation.fields) {
        if !types.contains(&field.kind) {
            types.push(field.kind);
        }
    }
    types
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// The line of docs/reference/shell.md after which the page is generated.
    const MARK: &str = "<!-- Generated from cli/src/shell/ops.rs, see cli/src/shell/help.rs -->\n";

    /// The generated part of docs/reference/shell.md.
    fn page() -> String {
        let mut page = "\n## Types\n\n| type | value |\n|---|---|\n".to_owned();
        for kind in types() {
            page += &format!("| {} | {} |\n", <&str>::from(kind), kind.form());
        }
        page += "\n## Operations\n";
        for operation in OPERATIONS {
            page += &format!("\n### {}\n\n{}\n", operation.op, operation.effect);
            if !operation.fields.is_empty() {
                page += "\n| field | type | default | meaning |\n|---|---|---|---|\n";
            }
            for field in operation.fields {
                let default = field.default.unwrap_or("(required)");
                let kind = <&str>::from(field.kind);
                page += &format!(
                    "| `{}` | {kind} | {default} | {} |\n",
                    field.name, field.meaning
                );
            }
            if !operation.reply.is_empty() {
                page += "\n| reply | type | meaning |\n|---|---|---|\n";
            }
            for field in operation.reply {
                page += &format!(
                    "| `{}` | {} | {} |\n",
                    field.name, field.kind, field.meaning
                );
            }
            page += "\n<!-- tested by tests/e2e/commands/shell/ops.rs -->";
            page += &format!("\n```json\n{}\n```\n", operation.example);
        }
        page
    }

    /// `MCOMP_TEST_UPDATE=1` writes the page in place of comparing it.
    #[test]
    fn the_document_is_up_to_date() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/shell.md");
        let text = fs::read_to_string(&path).unwrap();
        let (introduction, found) = text.split_once(MARK).expect("the mark is in the page");
        if std::env::var_os("MCOMP_TEST_UPDATE").is_some() {
            fs::write(&path, format!("{introduction}{MARK}{}", page())).unwrap();
            return;
        }
        let advice = "docs/reference/shell.md is out of date: run `MCOMP_TEST_UPDATE=1 cargo \
                      test -p mcomp-cli --lib document`";
        assert!(found == page(), "{advice}");
    }
}
