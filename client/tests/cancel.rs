//! Each kind of wait ends soon after the program cancels it, and the error tells whether the call
//! may have had an effect.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use mcomp_client::{Cancellation, Cluster, Error, Options, Outcome, Space};
use mcomp_wire::Status;
use parking_lot::Mutex;

use crate::fake::{Act, Connect, FakeServer};
use crate::real::TestCluster;

/// Maximum time of a cancelled call, with reserves for a busy machine. Without the cancellation, it
/// would be a minute.
const MAX_TIME: Duration = Duration::from_secs(5);

/// A program that cancels the calls of one thread, like the handler of Ctrl-C in Python.
#[derive(Default)]
struct Program {
    thread: Mutex<Option<ThreadId>>,
    /// Number of times that the thread was asked. It cancels from the second time on.
    asked: AtomicU32,
}

impl Program {
    fn new(options: &mut Options) -> Arc<Program> {
        let program = Arc::new(Program::default());
        let asked = Arc::clone(&program);
        options.cancellation = Cancellation::when(move || {
            let is_caller = *asked.thread.lock() == Some(std::thread::current().id());
            is_caller && asked.asked.fetch_add(1, Relaxed) > 0
        });
        (options.timeout, options.connect_timeout) =
            (Duration::from_secs(60), Duration::from_secs(60));
        program
    }

    /// Cancels `call` while it waits, and returns its outcome.
    fn cancel<T>(&self, call: impl FnOnce() -> Result<T, Error>) -> Outcome {
        self.asked.store(0, Relaxed);
        *self.thread.lock() = Some(std::thread::current().id());
        let began = Instant::now();
        let error = call().map(drop).unwrap_err();
        *self.thread.lock() = None;
        assert!(matches!(error, Error::Cancelled(_)), "{error}");
        assert!(began.elapsed() < MAX_TIME, "{:?}", began.elapsed());
        error.outcome()
    }
}

#[test]
fn waits_for_replies_can_be_cancelled() {
    let fake = FakeServer::start(4096);
    let mut options = fake.options();
    let program = Program::new(&mut options);
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::NoReply);
    assert_eq!(program.cancel(|| cluster.read_vec(0, 8)), Outcome::Fail);
    assert_eq!(
        program.cancel(|| cluster.read_vec(0, 1 << 20)),
        Outcome::Fail
    );
    assert_eq!(program.cancel(|| cluster.fetch_add(0, 1)), Outcome::Unknown);
    assert_eq!(
        program.cancel(|| cluster.write_at(0, &[1; 16 << 20])),
        Outcome::Unknown
    );
    assert_eq!(
        program.cancel(|| cluster.copy_from(&[1; 8][..], 0, 8, |_| ())),
        Outcome::Unknown
    );
    assert_eq!(
        program.cancel(|| cluster.copy_to(0, 8, std::io::sink(), |_| ())),
        Outcome::Fail
    );
    let mut batch = cluster.batch();
    batch.write(0, b"x").read(0, 8);
    assert_eq!(program.cancel(|| batch.run().remove(0)), Outcome::Unknown);
    fake.script(|_| Act::Serve);
    cluster.write_at(0, b"again").unwrap();
}

#[test]
fn retries_can_be_cancelled() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    let program = Program::new(&mut options);
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::CloseBefore);
    assert_eq!(program.cancel(|| cluster.read_vec(0, 8)), Outcome::Fail);
    fake.script(|_| Act::CloseAfter);
    assert_eq!(
        program.cancel(|| cluster.write_at(0, b"x")),
        Outcome::Unknown
    );
}

#[test]
fn connecting_can_be_cancelled() {
    // It accepts connections and does not perform the handshake.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let mut options = Options::new("silent", Space::new(4096, 1).unwrap(), [address]);
    options.unix = false;
    let program = Program::new(&mut options);
    let cluster = Cluster::with_options(options).unwrap();
    assert_eq!(program.cancel(|| cluster.write_at(0, b"x")), Outcome::Fail);
    assert_eq!(program.cancel(|| cluster.session()), Outcome::Fail);
    assert_eq!(
        program.cancel(|| cluster.admin().statuses().remove(0)),
        Outcome::Fail
    );
}

#[test]
fn waiting_for_a_connection_can_be_cancelled() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.max_connections = 1;
    let program = Program::new(&mut options);
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::NoReply);
    std::thread::scope(|scope| {
        let holder = scope.spawn(|| cluster.read_vec(0, 8).unwrap_err());
        while fake.state.handshakes.load(Relaxed) == 0 && !holder.is_finished() {
            std::thread::yield_now();
        }
        assert_eq!(program.cancel(|| cluster.write_at(0, b"x")), Outcome::Fail);
        fake.script(|_| Act::Reject(Status::Torn));
        fake.restart();
        assert_eq!(
            holder.join().unwrap().kind(),
            "torn",
            "the other thread was not cancelled"
        );
    });
}

#[test]
fn waiting_for_a_lock_can_be_cancelled() {
    let servers = TestCluster::start(16 << 10, 1, "");
    let mut options = Options::from_config(&servers.config);
    let program = Program::new(&mut options);
    let (holder, waiter) = (servers.client(), Cluster::with_options(options).unwrap());
    let (holder, waiter) = (holder.session().unwrap(), waiter.session().unwrap());
    let held = holder.lock("job", Duration::ZERO).unwrap();
    let wait = Duration::from_secs(60);
    assert_eq!(
        program.cancel(|| waiter.lock("job", wait).map(drop)),
        Outcome::Unknown
    );
    assert_eq!(
        program.cancel(|| waiter.barrier("start", 2, wait)),
        Outcome::Unknown
    );
    // The cancelled command does not keep the lock.
    held.unlock().unwrap();
    holder
        .lock("job", Duration::from_secs(20))
        .unwrap()
        .unlock()
        .unwrap();
}
