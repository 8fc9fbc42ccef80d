//! Formats tables without borders, so that they are easy to read and to process with shell tools.

use comfy_table::{ContentArrangement, Table, presets};
use mcomp_wire::printable;

/// Formats a table with aligned columns, escaping control characters in the cells. The result has
/// no trailing spaces and no final newline.
pub(crate) fn table(headers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(headers.iter().copied());
    table.add_rows(rows.into_iter().map(|row| {
        row.iter()
            .map(|cell| printable::line(cell))
            .collect::<Vec<_>>()
    }));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let rows = [
            vec!["0".to_owned(), "serving".to_owned()],
            vec!["10".to_owned(), String::new()],
        ];
        assert_eq!(table(&["ID", "STATE"], rows), "ID  STATE\n0   serving\n10");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            table(&["LABELS"], [vec!["é=\x1b[2J\n".to_owned()]]),
            "LABELS\né=\\u{1b}[2J\\n"
        );
    }
}
