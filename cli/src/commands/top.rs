//! `mcomp top`: shows a live view of the cluster in the terminal. Without a terminal, or with
//! `--json`, it prints a single frame.

mod line;
mod screen;

use std::io::{self, IsTerminal, Read, Write};
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::time::{Duration, Instant};

use mcomp_launch::interrupt::{self, Response};
use mcomp_monitor::{LiveState, Monitor};
use rustix::process::{Signal, kill_current_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use termion::cursor::{Goto, HideCursor};
use termion::raw::IntoRawMode;
use termion::screen::IntoAlternateScreen;

use crate::exit::Exit;
use crate::globals::Globals;
use crate::output;
use screen::Screen;

/// When printing a single frame, we first observe the cluster for this long to measure the request
/// rates.
const MEASURING: Duration = Duration::from_secs(1);
/// After a stop signal, how long we have to restore the terminal's settings before the process is
/// terminated. Restoring can block if the terminal isn't accepting output.
const QUIT_TIMEOUT: Duration = Duration::from_secs(3);

enum TopEvent {
    Frame(Box<LiveState>),
    Scroll(isize),
    Suspend,
    Quit,
}

pub(crate) fn run(globals: &Globals) -> anyhow::Result<Exit> {
    let monitor = Monitor::start(globals.config()?)?;
    let began = Instant::now();
    let mut live = monitor.live(0);
    if !globals.json && io::stdin().is_terminal() && io::stdout().is_terminal() {
        watch(&monitor, live)?;
        return Ok(Exit::DONE);
    }
    let awaits_catalog = |live: &LiveState| monitor.catalog().revision == 0 && !live.is_catalog_old;
    while began.elapsed() < MEASURING || awaits_catalog(&live) {
        live = monitor.live(live.version);
    }
    live = monitor.live(0);
    if globals.json {
        output::ok(live)?;
    } else {
        output::line(Screen::new(&monitor, &live, 0).text())?;
    }
    Ok(Exit::DONE)
}

/// Runs the interactive view, redrawing on every update until the user quits or a signal arrives.
fn watch(monitor: &Monitor, mut live: LiveState) -> io::Result<()> {
    let (sender, events) = sync_channel(0);
    let (caught, signals) = channel();
    let _guard = interrupt::catch(&[SIGTERM, SIGINT, SIGQUIT, SIGHUP], move |_| {
        let _ = caught.send(());
        Response::Deferred(QUIT_TIMEOUT)
    })?;
    let mut terminal = enter_full_screen()?;
    let source = monitor.clone();
    let mut seen = live.version;
    forward(&sender, move || {
        let _ = signals.recv();
        TopEvent::Quit
    })?;
    forward(&sender, read_keys)?;
    forward(&sender, move || {
        let live = source.live(seen);
        seen = live.version;
        TopEvent::Frame(Box::new(live))
    })?;
    let mut first = 0;
    loop {
        draw(&mut terminal, &Screen::new(monitor, &live, first))?;
        match events.recv() {
            Ok(TopEvent::Frame(next)) => live = *next,
            Ok(TopEvent::Scroll(rows)) => {
                first = first
                    .saturating_add_signed(rows)
                    .min(live.servers.len() - 1)
            }
            Ok(TopEvent::Suspend) => {
                drop(terminal);
                io::stdout().flush()?;
                // In raw mode, the terminal doesn't turn Ctrl-Z into a signal, so we send SIGTSTP
                // ourselves. The call returns when the job is resumed.
                kill_current_process_group(Signal::TSTP)?;
                terminal = enter_full_screen()?;
            }
            Ok(TopEvent::Quit) | Err(_) => return Ok(()),
        }
    }
}

/// Switches the terminal to raw mode and the alternate screen, and hides the cursor. Dropping the
/// result undoes all three.
fn enter_full_screen() -> io::Result<impl Write> {
    Ok(HideCursor::from(
        io::stdout().into_raw_mode()?.into_alternate_screen()?,
    ))
}

/// Blocks until keys are pressed, and translates them into an event. We parse them ourselves,
/// because termion's parser panics on some escape sequences.
fn read_keys() -> TopEvent {
    const CTRL_C: u8 = 3;
    const CTRL_Z: u8 = 0x1a;
    const ESCAPE: u8 = 0x1b;
    let mut buffer = [0; 256];
    let mut keys = match io::stdin().read(&mut buffer) {
        Ok(0) | Err(_) => return TopEvent::Quit,
        // A lone escape byte is the Esc key. If more bytes follow, it starts the escape sequence of
        // another key.
        Ok(1) if buffer[0] == ESCAPE => return TopEvent::Quit,
        Ok(len) => &buffer[..len],
    };
    let mut rows = 0;
    loop {
        match keys {
            [] => return TopEvent::Scroll(rows),
            [b'q' | CTRL_C, ..] => return TopEvent::Quit,
            [CTRL_Z, ..] => return TopEvent::Suspend,
            [b'k', ..] | [ESCAPE, b'[' | b'O', b'A', ..] => rows -= 1,
            [b'j', ..] | [ESCAPE, b'[' | b'O', b'B', ..] => rows += 1,
            _ => {}
        }
        keys = &keys[1..];
    }
}

/// Draws a frame by overwriting every cell of the terminal. Clearing the screen first would cause
/// flicker.
fn draw(terminal: &mut impl Write, screen: &Screen<'_>) -> io::Result<()> {
    let (width, height) = match termion::terminal_size()? {
        // Serial consoles and some containers report a terminal size of zero.
        (0, _) | (_, 0) => (80, 24),
        size => size,
    };
    let mut lines = screen.lines(width.into(), height.into()).into_iter();
    let mut picture = String::new();
    for row in 1..=height {
        let line = lines.next().unwrap_or_default();
        picture += &format!("{}{}", Goto(1, row), line.styled(width.into()));
    }
    terminal.write_all(picture.as_bytes())?;
    terminal.flush()
}

/// Spawns a thread that calls the blocking function `next` in a loop, and sends each resulting
/// event to the main loop.
fn forward(
    sender: &SyncSender<TopEvent>,
    mut next: impl FnMut() -> TopEvent + Send + 'static,
) -> io::Result<()> {
    let sender = sender.clone();
    mcomp_process::spawn_thread("top", move || while sender.send(next()).is_ok() {}).map(drop)
}
