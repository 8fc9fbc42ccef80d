//! Progress bars on stderr.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::termios::tcgetwinsize;

use crate::globals::Globals;

const TEMPLATE: &str =
    "{msg} {bar:24} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}";
const SHARE_TEMPLATE: &str = "{msg} {bar:24} {percent:>3} % {eta}";
/// Template for narrow terminals: a bar that wraps cannot be erased.
const NARROW_TEMPLATE: &str = "{msg} {percent:>3} %";

/// Columns of the longest line of [`TEMPLATE`].
const COLUMNS_WANTED: u16 = 80;

/// Length of a bar that shows a fraction.
const SHARES: u64 = 1000;

/// Returns a function that draws a bar from the numbers of finished and of all bytes. The bar is
/// erased when the function is dropped. Without a terminal, and with `--quiet` or `--json`, nothing
/// is drawn.
pub(crate) fn bar(label: &str, globals: &Globals) -> impl FnMut(u64, u64) + use<> {
    let bar = new_bar(TEMPLATE, label, None, globals);
    move |done, total| {
        // The closure must own the whole guard, not only its field, so that dropping it erases the
        // bar.
        let ErasedBar(bar) = &bar;
        // A bar without a length looks full.
        if total > 0 {
            bar.set_length(total);
            bar.set_position(done);
        }
    }
}

/// Returns a function that draws a bar from a label and the finished fraction, from 0 to 1.
/// Otherwise like [`bar`].
pub(crate) fn share(globals: &Globals) -> impl FnMut(&str, f64) + use<> {
    let bar = new_bar(SHARE_TEMPLATE, "", Some(SHARES), globals);
    move |label, part| {
        let ErasedBar(bar) = &bar;
        bar.set_message(label.to_owned());
        bar.set_position((part * SHARES as f64) as u64);
    }
}

/// A bar that appears with its first update.
fn new_bar(template: &str, label: &str, len: Option<u64>, globals: &Globals) -> ErasedBar {
    let target = if globals.shows_progress() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let template = if columns() < COLUMNS_WANTED {
        NARROW_TEMPLATE
    } else {
        template
    };
    let style = ProgressStyle::with_template(template)
        .expect("the template is right")
        .progress_chars("=> ");
    let bar = ProgressBar::with_draw_target(len, target)
        .with_style(style)
        .with_message(label.to_owned());
    ErasedBar(bar)
}

/// Width of the terminal.
fn columns() -> u16 {
    tcgetwinsize(std::io::stderr()).map_or(COLUMNS_WANTED, |size| size.ws_col)
}

/// A bar that is erased when it is dropped.
struct ErasedBar(ProgressBar);

impl Drop for ErasedBar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
