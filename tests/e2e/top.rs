//! `mcomp top` of a real cluster: one picture as text, and a live one at a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};

use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::harness::{Setup, TIMEOUT, wait_for_exit, wait_until};

#[test]
fn a_pipe_gets_one_picture() {
    let cluster = Setup::new(1, "1MiB").with("[snapshot]\nhold_max = \"2s\"").start();
    cluster.ok(&["alloc", "256KiB", "--name", "grid"]);
    cluster.ok(&["alloc", "256KiB"]);
    cluster.ok(&["snapshot", "create"]);
    let session = cluster.client().session_with_ttl(TIMEOUT).expect("a session");
    let _lock = session.lock("nightly", TIMEOUT).expect("a lock");
    let _mapping = session.cluster().map("grid").expect("a mapping");
    wait_until("the picture has everything", || {
        let text = String::from_utf8(cluster.ok(&["top"])).expect("text");
        eprintln!("{text}");
        let parts = ["OK  ", "512.00 KiB of 1 MiB", "serving, leader", "mapped on", "▒▒░░", "░░··", "nightly", "full"];
        parts.iter().all(|part| text.contains(part))
    });
}

#[test]
fn a_terminal_follows_the_cluster_and_is_restored() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let terminal = File::from(openpt(flags).expect("a pseudo-terminal"));
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).expect("it is ours");
    tcsetwinsize(&terminal, Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).expect("a size");
    rustix::io::ioctl_fionbio(&terminal, true).expect("an option");
    let other_end = || ioctl_tiocgptpeer(&terminal, flags).expect("its other end");
    // After a panic, it ends with its terminal.
    let mut top = cluster.command(&["top"]).stdin(other_end()).stdout(other_end()).spawn().expect("mcomp starts");
    let mut output = Vec::new();
    let mut has_printed = |text: &str| {
        // The error only marks the end of the present output.
        let _ = (&terminal).read_to_end(&mut output);
        String::from_utf8_lossy(&output).contains(text)
    };
    let has_echo = || tcgetattr(&terminal).expect("modes").local_modes.contains(LocalModes::ECHO);
    let client = cluster.client();
    wait_until("writes are shown", || client.write_at(0, &[1; 8192]).is_ok() && has_printed("███"));
    assert!(!has_echo());
    cluster.kill_server(0);
    wait_until("the memory is crossed out", || has_printed("╳╳╳"));
    (&terminal).write_all(b"jkq").expect("keys");
    wait_until("the former screen is back", || has_printed("\x1b[?1049l"));
    assert_eq!(wait_for_exit(&mut top).and_then(|status| status.code()), Some(0));
    assert!(has_echo());
}
