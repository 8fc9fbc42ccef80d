//! A process that cleans up after a killed test, which runs no destructors.
//!
//! cargo-nextest gives each test a process group, and signals that group at the time limit. Frozen
//! or hanging servers can survive this, and files always do. So a shell outside the group waits for
//! the end of the test's process.
//!
//! Leaves out other test runners. Their tests share a process, where a new child briefly holds the
//! locks of other tests' segments.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Variable that cargo-nextest sets for each test.
const NEXTEST: &str = "NEXTEST";

/// `read` returns when the end of the test's process closes the pipe. The children of `mcomp up`
/// have groups of their own, and the folder in their command lines.
const SCRIPT: &str = r#"read -r _; kill -KILL "-$GROUP"; pkill -KILL -f "$FOLDER/"; rm -rf "$FOLDER" "$SEGMENT_PREFIX"*"#;

/// A waiting shell. Dropping it ends the shell without a cleanup.
#[derive(Debug)]
pub(super) struct Janitor(Child);

impl Janitor {
    /// Starts a janitor for a folder, and for the files whose paths begin with `segment_prefix`.
    pub(super) fn start(folder: &Path, segment_prefix: &str) -> io::Result<Option<Janitor>> {
        if std::env::var_os(NEXTEST).is_none() {
            return Ok(None);
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT]).process_group(0);
        // The values are variables, because tests find their servers by the folder in the command
        // line.
        shell
            .env("FOLDER", folder)
            .env("SEGMENT_PREFIX", segment_prefix);
        shell.env("GROUP", std::process::id().to_string());
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(Some(Janitor(shell.spawn()?)))
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // An error means that the shell has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::ScratchCluster;
    use crate::wait::{TIMEOUT, wait_until};

    /// Variable of the process that is killed.
    const VICTIM: &str = "MCOMP_TEST_VICTIM";

    /// Creates files, and starts a process that prints their paths, kills this one and continues.
    fn be_killed() {
        let cluster = ScratchCluster::create().unwrap();
        std::fs::write(cluster.segment_path(0), "").unwrap();
        let seconds = TIMEOUT.as_secs();
        let script =
            format!(r#"printf '\n%s' "$@"; kill -KILL $PPID; sleep {seconds}; echo survived"#);
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script, "sh"])
            .arg(cluster.dir.path())
            .arg(cluster.segment_path(0));
        shell.status().unwrap();
    }

    #[test]
    fn a_killed_test_leaves_no_process_and_no_file() {
        if std::env::var_os(VICTIM).is_some() {
            return be_killed();
        }
        let mut victim = Command::new(std::env::current_exe().unwrap());
        victim.arg("a_killed_test_leaves_no_process_and_no_file");
        victim.env(VICTIM, "1").env(NEXTEST, "1").process_group(0);
        let printed = String::from_utf8(victim.output().unwrap().stdout).unwrap();
        assert!(!printed.contains("survived"), "{printed}");
        let paths: Vec<&Path> = printed
            .lines()
            .map(Path::new)
            .filter(|path| path.is_absolute())
            .collect();
        assert_eq!(paths.len(), 2, "{printed}");
        wait_until(&format!("{paths:?} are removed"), || {
            !paths.iter().any(|path| path.exists())
        });
    }
}
