//! Ctrl-C and SIGTERM end every command that waits. [`WAITS`] and [`NEVER_WAIT`] together must name
//! all subcommands.

use std::fs::{self, File};
use std::io::{PipeReader, Write};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use rustix::fs::{CWD, Mode, OFlags, fcntl_setfl, mkfifoat};
use rustix::io::ioctl_fionread;
use rustix::process::Signal;

use crate::commands::contract::output::{help_of, subcommands};
use crate::harness::{
    Cluster, Process, Setup, freeze, mcomp, preloadable, send_signal, wait_for_exit, wait_until,
    with_prefix,
};
use crate::mapped_memory::run::site::library;
use End::{Clean, Code, Dies, Says};

/// What a command is waiting for when it gets the signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// A frozen server or snapshot process.
    FrozenCluster,
    /// An object store that never replies.
    Store,
    /// An mcomp.cfg that is a FIFO without a writer, and so blocks like a dead NFS server.
    ConfigFile,
    Stdin,
    FullStdout,
    HeldLock,
    /// A new host on which nobody starts a server.
    Host,
    /// The user's programs, on a running cluster. The command or its program has printed something.
    Program,
    /// Only the signal. The command has started its processes and printed something.
    Stop,
}

/// How a command must react to the signal.
#[derive(Clone, Copy, Debug)]
enum End {
    /// It is terminated by the signal.
    Dies,
    /// It prints this text on stderr, and is then terminated by the signal.
    Says(&'static str),
    /// It exits with 128 plus the signal's number, because the signal has terminated its program.
    Code,
    /// It shuts down and exits with 0.
    Clean,
}

const TOO_LATE: &str = "did not stop in time";

/// Command lines, in which `UUID` stands for the ID of a lease or session.
const WAITS: &[(Wait, &[(&str, End)])] = &[
    (
        Wait::FrozenCluster,
        &[
            ("read 0 8 --remote -o copy", Dies),
            ("write 0 x", Says("the memory may")),
            ("fill 0 8 1", Says("mcomp read")),
            ("copy 0 8 8", Says("mcomp read")),
            ("compare 0 mcomp.cfg", Dies),
            ("cas 0 0 1", Says("mcomp read")),
            ("add 0 1", Says("mcomp read")),
            ("swap 0 1", Says("mcomp read")),
            ("watch 0", Dies),
            ("alloc 8", Says("mcomp ls")),
            ("free name", Says("mcomp ls")),
            ("realloc name 8", Says("mcomp ls")),
            ("gc --yes", Says("mcomp ls")),
            ("ls", Dies),
            ("stat", Dies),
            ("lease 8 1s", Says("mcomp lease ls")),
            ("lease get UUID", Dies),
            ("lease set UUID x", Says("mcomp lease ls")),
            ("lease renew UUID 1s", Says("mcomp lease ls")),
            ("lease release UUID", Says("mcomp lease ls")),
            ("lease ls", Dies),
            ("lock door -- true", Dies),
            ("session ls", Dies),
            ("session end UUID", Says("mcomp session ls")),
            ("map ls", Dies),
            ("map top", Dies),
            ("map accept-loss", Dies),
            ("member ls", Dies),
            ("member add 127.0.0.1:1", Says("mcomp member ls")),
            ("member replace 0 127.0.0.1:1", Says("mcomp member ls")),
            ("member remove", Says("mcomp member ls")),
            ("member upgrade", Says("mcomp member ls")),
            ("member accept-loss 0", Says("mcomp member ls")),
            ("member recover", Says("again")),
            ("snapshot create", Says("mcomp snapshot ls")),
            ("restore latest", Dies),
            ("bench", Dies),
        ],
    ),
    (
        Wait::Store,
        &[
            ("snapshot ls --backup", Dies),
            ("snapshot verify --backup a.mcs", Dies),
            ("snapshot show --backup a.mcs", Dies),
            ("snapshot export --backup a.mcs --output image", Dies),
        ],
    ),
    (
        Wait::ConfigFile,
        &[
            ("server", Says(TOO_LATE)),
            ("snapshotter", Says(TOO_LATE)),
            ("gateway", Says(TOO_LATE)),
            ("pager", Says(TOO_LATE)),
            ("up", Dies),
            ("kill 0", Says("mcomp status")),
            ("freeze 0", Says("mcomp status")),
            ("thaw 0", Says("mcomp status")),
            ("start 0", Says("mcomp status")),
            ("purge", Says("again")),
            ("bundle", Dies),
            ("snapshot prune", Dies),
            ("config check", Dies),
            ("config show", Dies),
            // These give up on a frozen cluster within seconds, which could precede our signal.
            ("status", Dies),
            ("health", Dies),
            ("ok-to-stop 0", Dies),
            ("top", Dies),
            ("doctor", Dies),
        ],
    ),
    (
        Wait::Stdin,
        &[
            ("write 0 --file -", Says("the memory may")),
            ("join - --dir host", Says("again")),
            ("shell", Dies),
            ("repl", Dies),
        ],
    ),
    (
        Wait::FullStdout,
        &[
            ("config show", Dies),
            ("server", Clean),
            ("up", Says(TOO_LATE)),
        ],
    ),
    (Wait::HeldLock, &[("lock door -- true", Dies)]),
    (
        Wait::Host,
        &[
            ("member add 127.0.0.1:1", Says("mcomp member ls")),
            ("member replace 0 127.0.0.1:1", Says("the move")),
        ],
    ),
    (
        Wait::Program,
        &[
            ("lock door -- cat mcomp.cfg -", Code),
            ("pager", Clean),
            ("run --share t-* -- cat mcomp.cfg -", Dies),
            ("scratch --servers 1 --size 1MiB -- cat mcomp.cfg -", Code),
        ],
    ),
    (
        Wait::Stop,
        &[
            ("up", Clean),
            ("server", Clean),
            ("snapshotter", Clean),
            ("gateway --listen 127.0.0.1:0", Clean),
            ("demo", Says("everything was removed")),
        ],
    ),
];

/// Subcommands that only print text or use local files, and never catch a signal.
const NEVER_WAIT: &[&str] = &[
    "completion",
    "man",
    "init",
    "config init",
    "secret create",
    "secret rotate",
    "secret retire",
    "secret export",
    "secret show",
];

/// A cluster that is set up to make commands wait.
struct Scene {
    wait: Wait,
    cluster: Cluster,
    _store: Option<TcpListener>,
    _holder: Option<mcomp_client::Session>,
}

impl Scene {
    fn new(wait: Wait) -> Scene {
        let mut setup = Setup::new(1, "64KiB")
            .secret(&Keyring::random().expect("a secret"))
            .with("[client]\ntimeout = '10min'\nconnect_timeout = '10min'\nsegment = false");
        let mut store = None;
        if wait == Wait::Store {
            let listener = store.insert(TcpListener::bind("127.0.0.1:0").expect("a port"));
            let address = listener.local_addr().expect("an address");
            setup = setup
                .with(&format!(
                    "[snapshot]\nbackup = 's3://bucket'\ns3_endpoint = 'http://{address}'"
                ))
                .env("AWS_ACCESS_KEY_ID", "id")
                .env("AWS_SECRET_ACCESS_KEY", "key")
                .env("NO_PROXY", "*");
        }
        let cluster = match wait {
            Wait::FrozenCluster => setup.start(),
            Wait::Stdin | Wait::HeldLock | Wait::Host | Wait::Program => setup.start_servers(),
            Wait::Store | Wait::ConfigFile | Wait::FullStdout | Wait::Stop => setup.prepare(),
        };
        let mut holder = None;
        match wait {
            Wait::FrozenCluster => {
                cluster.ok(&["snapshot", "create"]);
                cluster.freeze_server(0);
                freeze(cluster.snapshotter_pid(0));
            }
            Wait::ConfigFile => {
                mkfifoat(CWD, cluster.dir.path().join("fifo"), Mode::RWXU).expect("a FIFO");
            }
            Wait::Host => {
                // This marks the folder of `mcomp init`, where the commands write a host's bundle.
                fs::write(cluster.dir.path().join("mcomp.operator"), "").expect("a file");
            }
            Wait::HeldLock => {
                let session = holder.insert(cluster.client().session().expect("a session"));
                let lock = session.acquire("door", 1, Duration::ZERO);
                std::mem::forget(lock.expect("a free lock"));
            }
            _ => {}
        }
        Scene {
            wait,
            cluster,
            _store: store,
            _holder: holder,
        }
    }
}

/// A command that has started to wait.
struct Waiting {
    process: Process,
    /// The name of the files in the scratch folder that hold its output, without the extension.
    name: String,
    _full_pipe: Option<PipeReader>,
    scene: Rc<Scene>,
}

impl Waiting {
    fn start(scene: &Rc<Scene>, line: &str) -> Waiting {
        Waiting::start_with_prefix(&[], scene, line)
    }

    fn start_with_prefix(prefix: &[&str], scene: &Rc<Scene>, line: &str) -> Waiting {
        let folder = scene.cluster.dir.path();
        let line = line.replace("UUID", "00000000-0000-4000-8000-000000000001");
        let mut command = with_prefix(prefix, mcomp(&Vec::from_iter(line.split(' '))));
        let config = match scene.wait {
            Wait::ConfigFile => "fifo",
            _ => "mcomp.cfg",
        };
        let name = fastrand::u64(..).to_string();
        let file = |kind| File::create(folder.join(format!("{name}.{kind}"))).expect("a file");
        command
            .current_dir(folder)
            .envs(scene.cluster.variables())
            .env("MCOMP_CONFIG", folder.join(config))
            .env("MCOMP_PRELOAD", library())
            .env("TMPDIR", folder)
            .stdin(Stdio::piped())
            .stdout(file("out"))
            .stderr(file("err"));
        let mut full_pipe = None;
        if scene.wait == Wait::FullStdout {
            let (reader, mut writer) = std::io::pipe().expect("a pipe");
            fcntl_setfl(&writer, OFlags::NONBLOCK).expect("a flag");
            while writer.write(&[0; 4096]).is_ok() {}
            fcntl_setfl(&writer, OFlags::empty()).expect("a flag");
            command.stdout(writer);
            full_pipe = Some(reader);
        }
        let mut waiting = Waiting {
            process: Process(command.spawn().expect("mcomp starts")),
            name,
            _full_pipe: full_pipe,
            scene: Rc::clone(scene),
        };
        waiting.await_wait(&line);
        waiting
    }

    fn await_wait(&mut self, line: &str) {
        let pid = self.process.0.id();
        let mut sleep = Sleep::default();
        wait_until(&format!("`mcomp {line}` waits"), || {
            let ended = self.process.0.try_wait().expect("a child");
            assert_eq!(ended, None, "mcomp {line}: {}", self.printed("err"));
            match self.scene.wait {
                Wait::Program | Wait::Stop => !self.printed("out").is_empty(),
                Wait::Host if line.starts_with("member replace") => {
                    let members = self.scene.cluster.client().admin().members();
                    members.is_ok_and(|members| members.moving.is_some())
                }
                Wait::Host => self.printed("err").contains("join"),
                Wait::FullStdout => {
                    let writes_stdout = format!("{} 0x1 ", libc::SYS_write);
                    proc_file(pid, "syscall").starts_with(&writes_stdout)
                        || self.printed("err").contains("stdout is full")
                }
                _ => sleep.has_lasted(pid),
            }
        });
    }

    fn printed(&self, kind: &str) -> String {
        let folder = self.scene.cluster.dir.path();
        fs::read_to_string(folder.join(format!("{}.{kind}", self.name))).expect("its output")
    }

    fn check_end(&mut self, line: &str, signal: Signal, end: End) {
        let status = wait_for_exit(&mut self.process.0);
        let stderr = self.printed("err");
        let case = format!("mcomp {line}, {:?}, {signal:?}: {stderr}", self.scene.wait);
        let status = status.unwrap_or_else(|| panic!("it still waits: {case}"));
        let expected = match end {
            Dies | Says(_) => (None, Some(signal.as_raw())),
            Code => (Some(128 + signal.as_raw()), None),
            Clean => (Some(0), None),
        };
        assert_eq!((status.code(), status.signal()), expected, "{case}");
        if let Says(text) = end {
            assert!(stderr.contains(text), "{case}");
        }
    }
}

/// Tells when a process's main thread has slept for a while, rather than for a moment during its
/// start. On a busy machine it can sleep for long while it waits for a new thread to be scheduled,
/// so all other threads must be asleep too.
#[derive(Default)]
struct Sleep {
    /// The thread's count of context switches, and when we first saw it asleep with that count.
    since: Option<(String, Instant)>,
}

impl Sleep {
    fn has_lasted(&mut self, pid: u32) -> bool {
        let is_idle = are_all_threads_asleep(pid);
        let status = proc_file(pid, "status");
        let switches = status.lines().find(|line| line.starts_with("voluntary"));
        let switches = switches.filter(|_| is_idle && status.contains("State:\tS"));
        if let Some((earlier, since)) = &self.since
            && Some(earlier.as_str()) == switches
        {
            return since.elapsed() > Duration::from_millis(10);
        }
        self.since = switches.map(|switches| (switches.to_owned(), Instant::now()));
        false
    }
}

fn are_all_threads_asleep(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the child has not been reaped");
    threads.flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status"));
        status.is_ok_and(|status| status.contains("State:\tS"))
    })
}

fn proc_file(pid: u32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).expect("the child has not been reaped")
}

/// Interrupts all commands for `waits` with both signals. We collect the results afterwards, so
/// that the commands which need a timeout to end spend it concurrently.
fn check(waits: &[Wait]) {
    let mut interrupted = Vec::new();
    for (wait, rows) in WAITS.iter().filter(|(wait, _)| waits.contains(wait)) {
        let can_share = matches!(wait, Wait::FrozenCluster | Wait::Stdin | Wait::HeldLock);
        let shared = can_share.then(|| Rc::new(Scene::new(*wait)));
        for (line, end) in *rows {
            for signal in [Signal::INT, Signal::TERM] {
                let scene = shared.clone().unwrap_or_else(|| Rc::new(Scene::new(*wait)));
                let waiting = Waiting::start(&scene, line);
                send_signal(waiting.process.0.id(), signal);
                interrupted.push((waiting, line, signal, *end));
            }
        }
    }
    for (mut waiting, line, signal, end) in interrupted {
        waiting.check_end(line, signal, end);
    }
}

/// The gap between a daemon's shutdown and its exit is too short to hit from outside, so a
/// preloaded destructor sends the second signal, and gives the signal thread time to react.
#[test]
fn a_signal_just_before_its_exit_does_not_kill_a_daemon() {
    const LATE_SIGNAL: &str = r#"
        #include <signal.h>
        #include <stdio.h>
        #include <unistd.h>
        __attribute__((destructor)) static void signal_late(void) {
            raise(SIGTERM);
            usleep(200000);
            fprintf(stderr, "%d survived\n", getpid());
        }"#;
    let folder = tempfile::tempdir().expect("a folder");
    let library = preloadable(folder.path(), LATE_SIGNAL);
    let preload = format!("LD_PRELOAD={}", library.display());
    for (wait, line, end) in [
        (Wait::Stop, "server", Clean),
        (Wait::Stop, "snapshotter", Clean),
        (Wait::Stop, "gateway --listen 127.0.0.1:0", Clean),
        (Wait::Stop, "up", Clean),
        (Wait::Program, "pager", Clean),
        (
            Wait::Program,
            "scratch --size 1MiB -- cat mcomp.cfg -",
            Code,
        ),
    ] {
        let scene = Rc::new(Scene::new(wait));
        let mut waiting = Waiting::start_with_prefix(&["env", &preload], &scene, line);
        let pid = waiting.process.0.id();
        send_signal(pid, Signal::INT);
        waiting.check_end(line, Signal::INT, end);
        let stderr = waiting.printed("err");
        assert!(
            stderr.contains(&format!("{pid} survived")),
            "{line}: {stderr}"
        );
    }
}

#[test]
fn a_signal_ends_the_wait_for_other_machines() {
    check(&[Wait::FrozenCluster, Wait::Store, Wait::Host]);
}

#[test]
fn a_signal_ends_the_wait_for_files_and_pipes() {
    check(&[Wait::FullStdout, Wait::ConfigFile, Wait::Stdin]);
}

#[test]
fn a_signal_ends_the_wait_for_programs() {
    check(&[Wait::HeldLock, Wait::Program, Wait::Stop]);
}

#[test]
fn a_signal_still_works_after_a_step_that_has_caught_signals() {
    let scene = Rc::new(Scene::new(Wait::Stdin));
    for signal in [Signal::INT, Signal::TERM] {
        let mut repl = Waiting::start(&scene, "repl");
        let stdin = repl.process.0.stdin.as_mut().expect("piped");
        let script = "read 0 8 -o copy\nlock door -- true\nadd 0 1\n";
        stdin.write_all(script.as_bytes()).expect("it reads");
        wait_until("the script has run", || !repl.printed("out").is_empty());
        assert!(scene.cluster.dir.path().join("copy").exists());
        send_signal(repl.process.0.id(), signal);
        repl.check_end("repl", signal, Dies);
    }
}

#[test]
fn an_interrupted_script_says_that_the_outcome_is_unknown() {
    let scene = Rc::new(Scene::new(Wait::Stdin));
    let mut repl = Waiting::start(&scene, "repl");
    let mut stdin = repl.process.0.stdin.take().expect("piped");
    stdin.write_all(b"add 0 1\n").expect("it reads");
    wait_until("the first line has run", || !repl.printed("out").is_empty());
    scene.cluster.freeze_server(0);
    stdin.write_all(b"fill 0 8 1\n").expect("it reads");
    wait_until("it has read the line", || ioctl_fionread(&stdin) == Ok(0));
    repl.await_wait("repl");
    send_signal(repl.process.0.id(), Signal::TERM);
    repl.check_end("repl", Signal::TERM, Says("is unknown"));
}

#[test]
fn every_subcommand_is_interrupted_or_never_waits() {
    let rows = WAITS.iter().flat_map(|(_, rows)| *rows);
    let mut listed: Vec<&str> = rows.map(|(line, _)| *line).collect();
    listed.extend(NEVER_WAIT);
    let mut commands = subcommands(&help_of(&[]));
    while let Some(command) = commands.pop() {
        let prefix = format!("{command} ");
        let is_listed = |line: &&str| *line == command || line.starts_with(&prefix);
        assert!(
            listed.iter().any(is_listed),
            "add `{command}` to WAITS or NEVER_WAIT"
        );
        for name in subcommands(&help_of(&Vec::from_iter(command.split(' ')))) {
            commands.push(format!("{command} {name}"));
        }
    }
}

/// A module that listened by itself would leave the signal ignored afterwards.
#[test]
fn only_one_module_listens_for_signals() {
    let cli = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folders = [cli.join("src"), cli.join("../launch/src")];
    for source in folders
        .iter()
        .flat_map(|folder| crate::repository::layers::sources(folder))
    {
        let text = fs::read_to_string(&source).expect("a source");
        assert!(
            !text.contains("signal_hook::iterator") || source.ends_with("src/interrupt.rs"),
            "{} must use launch/src/interrupt.rs",
            source.display()
        );
    }
}
