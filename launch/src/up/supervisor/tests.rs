//! Tests of the supervisor with shell scripts as children.

use std::path::Path;

use mcomp_test_support::wait::{TIMEOUT, wait_until};

use super::*;

/// A timeout that a test expects to expire.
const SHORT_TIMEOUT: Duration = Duration::from_millis(10);

const WELL_BEHAVED: &str = "echo ready; exec sleep 600";
const STUBBORN: &str = "trap '' PWR; echo ready; exec sleep 600";

fn events() -> Events {
    Events::listen(&[]).unwrap()
}

/// A supervisor whose children are shell scripts, one for each role.
fn supervisor<'e>(events: &'e Events, scripts: &[(Role, &str)]) -> Supervisor<'e> {
    let launch = Launch {
        metadata_dir: "/nonexistent".into(),
        cluster: "supervisor-test".to_owned(),
        program: "/bin/sh".into(),
        flags: Vec::new(),
        messages: Messages::Stored(Default::default()),
        is_scratch: false,
        stop_timeout: TIMEOUT,
    };
    let mut supervisor = Supervisor::new(events, launch);
    for (role, script) in scripts {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script]);
        supervisor.spawn_as(*role, shell).unwrap();
    }
    supervisor
}

fn pids(supervisor: &Supervisor<'_>) -> Vec<u32> {
    supervisor.running().map(|(_, pid)| pid).collect()
}

/// Returns whether a process has ended and was reaped.
fn is_gone(pid: u32) -> bool {
    !Path::new(&format!("/proc/{pid}")).exists()
}

#[test]
fn ready_children_run_until_they_are_stopped() {
    let events = events();
    let both = [
        (Role::Server(0), WELL_BEHAVED),
        (Role::Snapshotter(0), WELL_BEHAVED),
    ];
    let mut supervisor = supervisor(&events, &both);
    supervisor.wait_ready(TIMEOUT).unwrap();
    let pids = pids(&supervisor);
    assert_eq!(pids.len(), 2);
    supervisor.stop();
    assert!(supervisor.killed().is_empty());
    assert_eq!(supervisor.running().count(), 0);
    assert!(pids.into_iter().all(is_gone));
}

#[test]
fn exit_code_of_a_failed_child_is_known() {
    let events = events();
    let both = [
        (Role::Server(0), WELL_BEHAVED),
        (Role::Server(1), "echo no room >&2; exit 73"),
    ];
    let mut supervisor = supervisor(&events, &both);
    let error = supervisor.wait_ready(TIMEOUT).unwrap_err();
    assert_eq!(
        crate::Error::from(error).exit_code_and_kind(),
        (73, "start")
    );
    let Messages::Stored(messages) = &supervisor.launch.messages else {
        unreachable!("as made above")
    };
    assert_eq!(*messages.lock().unwrap(), ["[server 1] no room"]);
}

#[test]
fn silent_child_times_out() {
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Snapshotter(4), "exec sleep 600")]);
    let error = supervisor
        .wait_ready(Duration::from_millis(50))
        .unwrap_err();
    assert!(
        matches!(
            error,
            LaunchError::Timeout {
                role: Role::Snapshotter(4),
                ..
            }
        ),
        "{error:?}"
    );
}

#[test]
fn a_working_child_outlasts_the_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let finished = folder.path().join("finished");
    let script = format!(
        "until [ -e '{}' ]; do :; done; {WELL_BEHAVED}",
        finished.display()
    );
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Server(0), &script)]);
    let pid = pids(&supervisor)[0];
    let mut progress = StartProgress::of(pid);
    // A loaded machine might not run the child during the timeout, so we wait until it has. Only
    // then do we let it become ready.
    let has_advanced = || {
        if !finished.exists() {
            wait_until("the child has worked", || progress.has_advanced());
            std::fs::write(&finished, "").unwrap();
        }
        true
    };
    supervisor
        .wait_child_ready(Role::Server(0), pid, SHORT_TIMEOUT, has_advanced)
        .unwrap();
}

#[test]
fn other_children_run_after_an_exit() {
    let events = events();
    let both = [
        (Role::Server(0), WELL_BEHAVED),
        (Role::Server(1), WELL_BEHAVED),
    ];
    let mut supervisor = supervisor(&events, &both);
    supervisor.wait_ready(TIMEOUT).unwrap();
    supervisor.children[1].0.signal(Signal::KILL);
    let SupervisorEvent::Exited(child) = supervisor.next() else {
        panic!("there was no signal")
    };
    assert_eq!(child.role, Role::Server(1));
    assert!(
        child.to_string().ends_with("was killed by SIGKILL (9)"),
        "{child}"
    );
    assert_eq!(
        supervisor
            .running()
            .map(|(role, _)| role)
            .collect::<Vec<_>>(),
        [Role::Server(0)]
    );
}

#[test]
fn second_signal_kills_stubborn_children() {
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Server(0), STUBBORN)]);
    supervisor.wait_ready(TIMEOUT).unwrap();
    let pids = pids(&supervisor);
    events
        .sender()
        .send(ProcessEvent::Signal { signal: 15 })
        .unwrap();
    supervisor.stop();
    assert_eq!(
        supervisor.killed(),
        [(Role::Server(0), pids[0])],
        "killed children are reported"
    );
    assert!(pids.into_iter().all(is_gone));
}

#[test]
fn a_server_is_not_killed_while_its_segment_grows() {
    let script = "trap 'sleep 0.2; exit 0' PWR; echo ready; while :; do sleep 0.1; done";
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Server(0), script)]);
    supervisor.launch.cluster = format!("supervisor-{}", std::process::id());
    supervisor.wait_ready(TIMEOUT).unwrap();

    // The deadline passes, but the segment has grown since it was set.
    let mut deadline = StopDeadline::new(&supervisor.launch);
    deadline.at = Instant::now();
    let segment = mcomp_shm::segment_path(&supervisor.launch.cluster, 0);
    std::fs::write(&segment, "bytes").unwrap();
    supervisor.signal(Role::is_server, PRIVATE_STOP_SIGNAL);
    let has_exited = supervisor.wait_gone(Role::is_server, deadline);
    std::fs::remove_file(segment).unwrap();
    assert!(has_exited);
}

/// Stops a snapshot process that runs the shell command `snapshot` as its final snapshot. Returns
/// whether the supervisor killed it.
fn is_killed_during(snapshot: &str) -> bool {
    let script = format!(
        "trap '{snapshot}; exit 0' PWR; echo ready; echo '{{\"saving\":0}}'; \
         while :; do sleep 0.1; done"
    );
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Snapshotter(0), &script)]);
    supervisor.wait_ready(TIMEOUT).unwrap();
    // The snapshot must be announced before the short timeout expires. So the child announces it in
    // advance, and we put that event back into the channel for `stop` to find.
    let saving = events.next_before(Instant::now() + TIMEOUT).unwrap();
    assert!(matches!(saving, ProcessEvent::Saving { .. }), "{saving:?}");
    events.sender().send(saving).unwrap();
    supervisor.launch.stop_timeout = SHORT_TIMEOUT;
    let began = Instant::now();
    supervisor.stop();
    assert!(began.elapsed() < FINAL_SNAPSHOT_TIMEOUT);
    !supervisor.killed().is_empty()
}

#[test]
fn a_slow_final_snapshot_finishes() {
    assert!(!is_killed_during("sleep 0.2"));
}

#[test]
fn a_frozen_final_snapshot_is_killed() {
    assert!(is_killed_during("kill -STOP $$"));
}

#[test]
fn a_stop_waits_while_saved_memory_grows() {
    let (events, folder) = (events(), tempfile::tempdir().unwrap());
    let mut supervisor = supervisor(&events, &[]);
    supervisor.launch.metadata_dir = folder.path().into();
    let mut deadline = StopDeadline::new(&supervisor.launch);
    std::fs::write(folder.path().join("demo.0.memory-part"), "bytes").unwrap();
    assert!(deadline.extend(&supervisor.launch));
    assert!(!deadline.extend(&supervisor.launch));
}

#[test]
fn dropping_kills_all_children() {
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Server(0), STUBBORN)]);
    supervisor.wait_ready(TIMEOUT).unwrap();
    let pids = pids(&supervisor);
    drop(supervisor);
    assert!(pids.into_iter().all(is_gone));
}
