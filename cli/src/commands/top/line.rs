//! The building blocks of `mcomp top`: styled lines, fixed-width columns and sparklines.
//!
//! All widths are measured in terminal cells. Control characters are escaped, because we display
//! names that clients have chosen.

use std::iter;

use mcomp_wire::printable;
use termion::style;
use unicode_width::UnicodeWidthChar;

#[derive(Clone, Copy, Default)]
pub(super) enum Style {
    #[default]
    Plain,
    Bold,
    Dim,
    Inverse,
}

#[derive(Default)]
pub(super) struct Line {
    style: Style,
    text: String,
}

impl Line {
    pub(super) fn new(style: Style, text: impl Into<String>) -> Line {
        Line {
            style,
            text: text.into(),
        }
    }

    /// Returns the unstyled text, truncated to at most `width` terminal cells.
    pub(super) fn plain(&self, width: usize) -> String {
        fit(&self.text, width).trim_end().to_owned()
    }

    /// Returns the text padded or truncated to exactly `width` terminal cells, wrapped in the
    /// escape sequences for its style.
    pub(super) fn styled(&self, width: usize) -> String {
        let style: &str = match self.style {
            Style::Plain => "",
            Style::Bold => style::Bold.as_ref(),
            Style::Dim => style::Faint.as_ref(),
            Style::Inverse => style::Invert.as_ref(),
        };
        format!("{style}{}{}", fit(&self.text, width), style::Reset)
    }
}

/// Lays out texts as space-separated columns, padding or truncating each to its width.
pub(super) fn columns<const N: usize>(texts: [impl AsRef<str>; N], widths: [usize; N]) -> String {
    let cells: Vec<String> = iter::zip(texts, widths)
        .map(|(text, width)| fit(text.as_ref(), width))
        .collect();
    cells.join(" ")
}

/// Draws the last `width` values as a bar chart that is two lines high, with the newest value on
/// the right. Returns the upper and the lower line.
pub(super) fn sparkline(values: &[u64], width: usize) -> [String; 2] {
    const EIGHTHS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let values = &values[values.len().saturating_sub(width)..];
    let max = values.iter().copied().fold(1, u64::max);
    [8, 0].map(|below| {
        let bars = values.iter().map(|&value| {
            let height = (u128::from(value) * 16 / u128::from(max)) as usize;
            EIGHTHS[height.saturating_sub(below).min(8)]
        });
        iter::repeat_n(' ', width - values.len())
            .chain(bars)
            .collect()
    })
}

/// Makes `text` exactly `width` terminal cells wide, by padding it with spaces or truncating it
/// with an ellipsis.
fn fit(text: &str, width: usize) -> String {
    let text = printable::line(text.trim_end());
    let letters = || {
        text.chars()
            .filter_map(|letter| Some((letter, letter.width()?)))
    };
    let is_cut = width > 0 && letters().map(|(_, cells)| cells).sum::<usize>() > width;
    let mut fitted = String::new();
    let mut left = width - usize::from(is_cut);
    for (letter, cells) in letters() {
        if cells > left {
            break;
        }
        fitted.push(letter);
        left -= cells;
    }
    if is_cut {
        fitted.push('…');
    }
    fitted + &" ".repeat(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_keep_their_width() {
        assert_eq!(
            columns(["a", "too long", "日本語", "\x1b[2J\n"], [2, 3, 5, 10]),
            r"a  to… 日本… \u{1b}[2J "
        );
    }

    #[test]
    fn the_highest_visible_bar_fills_both_lines() {
        assert_eq!(sparkline(&[1000, 0, 1, 8, 12, 16], 5), ["   ▄█", " ▁███"]);
        assert_eq!(sparkline(&[u64::MAX], 3), ["  █", "  █"]);
        assert_eq!(sparkline(&[0], 0), ["", ""]);
    }
}
