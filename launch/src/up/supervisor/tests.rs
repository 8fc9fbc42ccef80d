//! Tests of the supervisor with shell scripts as children.

use std::path::Path;

use super::*;

/// Longer than any test needs.
const TIMEOUT: Duration = Duration::from_secs(60);
const WELL_BEHAVED: &str = "echo ready; exec sleep 600";
const STUBBORN: &str = "trap '' TERM; echo ready; exec sleep 600";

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
        ignores_job_signals: false,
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
    let events = events();
    let script = format!(
        "trap 'finished=1' USR1; (sleep 1.5; kill -USR1 $$) & \
         until [ $finished ]; do :; done; {WELL_BEHAVED}"
    );
    let mut supervisor = supervisor(&events, &[(Role::Server(0), &script)]);
    supervisor.wait_ready(Duration::from_secs(1)).unwrap();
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
    let cluster = format!("supervisor-{}", std::process::id());
    let (file, seconds) = (
        format!("/dev/shm/mcomp.{cluster}.0"),
        STOP_TIMEOUT.as_secs() + 1,
    );
    let slow_move =
        format!("for step in $(seq {seconds}); do echo >> {file}; sleep 1; done; exit 0");
    let script = format!("trap '{slow_move}' TERM; echo ready; while :; do sleep 0.1; done");
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Server(0), &script)]);
    supervisor.launch.cluster = cluster;
    supervisor.wait_ready(TIMEOUT).unwrap();
    supervisor.stop();
    std::fs::remove_file(file).unwrap();
    assert!(supervisor.killed().is_empty());
}

/// Stops a snapshot process that runs the shell command `snapshot` as its final snapshot. Returns
/// whether the supervisor killed it.
fn is_killed_during(snapshot: &str) -> bool {
    let line = r#""{\"saving\":0}""#;
    let script = format!(
        "trap 'echo {line}; {snapshot}; exit 0' TERM; echo ready; while :; do sleep 0.1; done"
    );
    let events = events();
    let mut supervisor = supervisor(&events, &[(Role::Snapshotter(0), &script)]);
    supervisor.wait_ready(TIMEOUT).unwrap();
    let began = Instant::now();
    supervisor.stop();
    assert!(began.elapsed() < FINAL_SNAPSHOT_TIMEOUT);
    !supervisor.killed().is_empty()
}

#[test]
fn a_slow_final_snapshot_finishes() {
    let seconds = STOP_TIMEOUT.as_secs() + 1;
    assert!(!is_killed_during(&format!("sleep {seconds}")));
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
