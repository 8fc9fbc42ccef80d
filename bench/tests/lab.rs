//! The lab separates its machines, and leaves nothing behind. python/tests/test_lab.py tests its
//! network.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use mcomp_test_support::skip::has_private_networks_or_skip;

/// A lab that runs a shell script. The lab ends after a minute, so no test can hang.
fn lab(script: &str) -> Option<Command> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mcomp-bench"));
    command.args([
        "lab",
        "--machines",
        "2",
        "--",
        "timeout",
        "60",
        "sh",
        "-ec",
        script,
    ]);
    has_private_networks_or_skip().then_some(command)
}

#[test]
fn machines_share_only_the_folder() {
    let script = r#"
        mcomp-bench on 0 -- touch /dev/shm/of-the-lab "$TMPDIR/shared"
        mcomp-bench on 0 -- ls /dev/shm
        mcomp-bench on 1 -- sh -c 'ls /dev/shm "$TMPDIR/shared"; uname -n; getent hosts m1; pwd'
        for kind in net pid ipc; do
            for machine in 0 1; do mcomp-bench on $machine -- readlink /proc/self/ns/$kind; done
        done | sort -u | wc -l
        mcomp-bench on 1 -- sh -c 'exit 7'"#;
    let Some(mut lab) = lab(script) else { return };
    let output = lab.current_dir("/usr").output().expect("a lab");
    let words = String::from_utf8_lossy(&output.stdout)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(
        words, "of-the-lab /run/lab/shared /dev/shm: m1 192.0.2.2 m1 /usr 6",
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(7));
    assert!(!Path::new("/dev/shm/of-the-lab").exists() && !Path::new("/run/lab").exists());
}

#[test]
fn a_missing_machine_is_an_error() {
    for script in ["mcomp-bench on 2 -- true", "mcomp-bench link 2 cut"] {
        let Some(mut lab) = lab(script) else { return };
        let output = lab.output().expect("a lab");
        assert_eq!(output.status.code(), Some(1));
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("no machine 2"),
            "{output:?}"
        );
    }
}

#[test]
fn sigkill_ends_all_processes_of_the_lab() {
    let script = "mcomp-bench on 1 -- setsid --fork sh -c 'echo started; sleep 50; echo \
                  survived'; sleep 50; echo survived";
    let Some(mut lab) = lab(script) else { return };
    let mut lab = lab.stdout(Stdio::piped()).spawn().expect("a lab");
    let (mut stdout, mut text) = (
        BufReader::new(lab.stdout.take().expect("a pipe")),
        String::new(),
    );
    stdout.read_line(&mut text).expect("a line");
    lab.kill().expect("a signal");
    lab.wait().expect("an end");
    // The pipe ends with the last process that has it.
    stdout.read_to_string(&mut text).expect("the rest");
    assert_eq!(text, "started\n");
}
