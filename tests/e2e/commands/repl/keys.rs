//! Keys for history, completion, clearing a line and ending the REPL, and Ctrl-C during a command.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::terminal::Terminal;
use super::{repl, setup};
use crate::harness::Setup;

#[test]
fn the_history_is_kept_in_a_private_file() {
    let cluster = setup().start_servers();
    let mut first = Terminal::start(repl(&cluster));
    first.run("w 0 5 hello");
    first.run(" w 0 6 secret");
    assert_eq!(first.run("r 0 6"), "secret");
    let path = cluster.dir.path().join("state/mcomp/history");
    let history = fs::read_to_string(&path).expect("it is written before the end");
    assert_eq!(
        history.lines().skip(1).collect::<Vec<_>>(),
        ["w 0 5 hello", "r 0 6"]
    );
    assert_eq!(
        fs::metadata(&path)
            .expect("it is there")
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    assert_eq!(first.end_with("\x04"), Some(0), "Ctrl-D ends it");

    let mut second = Terminal::start(repl(&cluster));
    second.press("\x1b[A\x1b[A");
    second.wait_for_line("mcomp> w 0 5 hello");
    second.press("\x03");
    second.wait_for_line("mcomp> ");
    assert_eq!(
        second.run("r 0 6"),
        "secret",
        "Ctrl-C cleared the line and ran nothing"
    );
    second.press("\x03\x03");
    assert_eq!(
        second.run("r 0 6"),
        "secret",
        "Ctrl-C on an empty line ends nothing"
    );
}

#[test]
fn the_repl_works_without_a_history_file() {
    let cluster = setup().start_servers();
    let mut command = repl(&cluster);
    command.env("XDG_STATE_HOME", "/proc/nothing");
    let mut repl = Terminal::start(command);
    repl.run("w 0 5 hello");
    repl.press("\x1b[A");
    repl.wait_for_line("mcomp> w 0 5 hello");
    assert_eq!(repl.end_with("\x03\x04"), Some(0));
}

#[test]
fn lines_that_arrive_together_all_run() {
    let cluster = setup().start_servers();
    let mut repl = Terminal::start(repl(&cluster));
    repl.press("add 0 1\radd 0 20\nadd 0 9\x03add 0 3009\x7f\radd 0");
    repl.wait("the unfinished line", |screen| {
        screen.has_line("21") && screen.starts_with("mcomp> add 0")
    });
    repl.press(" 4000\r");
    repl.wait("the rest of the line", |screen| {
        screen.has_line("321") && screen.is_ready()
    });
    repl.press("\x1b[200~add 0 50000\nadd 0 600000\n\x1b[201~\r");
    repl.wait("the bracketed paste", |screen| {
        screen.has_line("54321") && screen.is_ready()
    });
    // The second line is completed with TAB, and gets its Enter with the cursor in the middle.
    assert_eq!(
        repl.end_with("add 0 7000000\rad\t0 80000000\x1b[D\radd 0 900000000\r\x04"),
        Some(0)
    );
    assert_eq!(cluster.ok(&["add", "0", "0"]), b"987654321\n");
}

#[test]
fn purge_asks_on_a_terminal() {
    let mut cluster = setup().start_servers();
    for id in 0..2 {
        cluster.kill_server(id);
    }
    let mut repl = Terminal::start(repl(&cluster));
    for (reply, result) in [
        ("\r", "mcomp: nothing was deleted"),
        ("y\r", "deleted /dev/shm/"),
    ] {
        repl.press("purge 0\r");
        repl.wait("the question", |screen| {
            screen.starts_with("Delete the memory and the metadata of server 0 of")
        });
        repl.press(reply);
        repl.wait(result, |screen| {
            screen.has_begun(result) && screen.is_ready()
        });
    }
    assert!(
        repl.run("purge 0").contains("has no segments"),
        "nothing is left to ask about"
    );
    assert!(repl.run("purge --yes").contains("(server 1, "));
}

#[test]
fn tab_completes_commands_names_and_files() {
    let cluster = setup().start_servers();
    fs::write(cluster.dir.path().join("input.bin"), b"bytes").expect("a file");
    let mut repl = Terminal::start(repl(&cluster));
    repl.run("m 100 --name measurements");
    for (keys, line) in [
        ("statu\t", "mcomp> status "),
        ("f meas\t", "mcomp> f measurements "),
        ("w measurements inp\t", "mcomp> w measurements input.bin"),
        (
            "r measurements+0 ./inp\t",
            "mcomp> r measurements+0 ./input.bin",
        ),
        ("lease rel\t", "mcomp> lease release "),
        ("d n\t", "mcomp> d net "),
    ] {
        repl.press(keys);
        repl.wait(keys, |screen| screen.starts_with(line));
        repl.press("\x03");
        repl.wait_for_line("mcomp> ");
    }
    // The arguments of a command are shown as a hint, which never becomes part of the line.
    repl.press("f");
    repl.wait_for_line("mcomp> f ADDR");
    repl.press("\x1b[C\x03");
    repl.wait_for_line("mcomp> ");
    assert_eq!(repl.end_with("\x04"), Some(0));
}

#[test]
fn no_color_disables_colours() {
    let cluster = setup().start_servers();
    let styled = |repl: &Terminal| repl.raw().contains("\x1b[1m") || repl.raw().contains("\x1b[2m");
    let mut plain = Terminal::start(repl(&cluster));
    plain.press("f");
    plain.wait_for_line("mcomp> f ADDR");
    assert!(!styled(&plain), "{:?}", plain.raw());
    let mut command = repl(&cluster);
    command.env_remove("NO_COLOR");
    let coloured = Terminal::start(command);
    assert!(styled(&coloured), "{:?}", coloured.raw());
}

#[test]
fn ctrl_c_stops_a_long_dump_and_nothing_else() {
    let cluster = Setup::new(1, "4MiB").start_servers();
    let bytes: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..))
        .take(4 << 20)
        .collect();
    cluster.client().write_at(0, &bytes).expect("written");
    let mut repl = Terminal::start(repl(&cluster));
    repl.press("read 0 4MiB --format hex\radd 0 1\r");
    repl.wait("the dump", |screen| screen.has_begun("00000010"));
    // Nothing reads the output now, so the command cannot end by itself.
    repl.interrupt();
    // If we read on at once, the dump could finish before the signal thread has run.
    repl.await_blocked();
    repl.wait("a prompt", super::terminal::Screen::is_ready);
    repl.wait("no end of the dump", |screen| !screen.has_line("00400000"));
    assert_eq!(repl.run("r 0 0"), "", "the next line is as any other");
    let first = u64::from_le_bytes(bytes[..8].try_into().expect("8 bytes"));
    assert_eq!(
        repl.run("add 0 0"),
        first.to_string(),
        "the line that was typed ahead has not run"
    );
    assert_eq!(repl.end_with("\x04"), Some(0));
}

#[test]
fn a_second_ctrl_c_ends_a_waiting_command() {
    let cluster = setup().start_servers();
    let mut repl = Terminal::start(repl(&cluster));
    cluster.freeze_server(1);
    repl.press("add 65536 1 --remote --timeout 1h\r");
    repl.wait("the line", |screen| {
        screen.has_line("mcomp> add 65536 1 --remote --timeout 1h")
    });
    // The line is echoed before the editor has read the Enter key and started the command.
    repl.await_blocked();
    let (signal, screen) = repl.interrupt_until_ended();
    assert_eq!(signal, Some(libc::SIGINT), "{screen}");
    assert!(
        screen.contains("the outcome of the command is unknown"),
        "{screen}"
    );
}
