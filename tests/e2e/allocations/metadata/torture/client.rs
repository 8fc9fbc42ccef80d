//! A random client: a real `mcomp shell` that is killed now and then, and the memory and lock that
//! it should have.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::Torture;
use super::record::{Ownership, Record};
use crate::allocations::metadata::{number, text};
use crate::commands::shell::Shell;
use crate::harness::Cluster;

/// Maximum number of allocations of one client.
const MAX_ALLOCATIONS: usize = 10;
/// Number of locks for which the clients compete.
const LOCKS: u64 = 3;
/// How long the servers keep the session of a shell without heartbeats.
const SESSION: Duration = Duration::from_secs(10);
/// Precision of lease times: servers count whole milliseconds, and requests that arrive together
/// get one time.
const TIME_PRECISION: Duration = Duration::from_millis(20);

/// An allocation of this client.
pub(super) struct Mine {
    pub(super) addr: u64,
    pub(super) size: u64,
    pub(super) generation: u64,
    pub(super) lease: Option<(String, Value)>,
    /// Its contents; `None` after a write of unknown outcome.
    bytes: Option<Vec<u8>>,
}

/// A client. When its shell is killed, another one continues with its memory.
pub(super) struct Client<'a, 'b> {
    torture: &'a Torture<'b>,
    shell: Shell,
    random: fastrand::Rng,
    mine: Vec<Mine>,
    /// Allocations without a lease whose last write has an unknown outcome. They are never freed,
    /// because that write might still arrive when the memory belongs to another client.
    uncertain: Vec<Mine>,
    lock: Option<(String, u64)>,
    /// Name of the lock that this client holds when it ends.
    final_lock: String,
}

impl<'a, 'b> Client<'a, 'b> {
    pub(super) fn new(
        torture: &'a Torture<'b>,
        number: u64,
        random: fastrand::Rng,
    ) -> Client<'a, 'b> {
        let shell = start_shell(&torture.cluster.lock().expect("it is whole"));
        Client {
            torture,
            shell,
            random,
            mine: Vec::new(),
            uncertain: Vec::new(),
            lock: None,
            final_lock: final_lock_of(number),
        }
    }

    pub(super) fn run(mut self) -> Vec<Mine> {
        while self.torture.done.fetch_add(1, Relaxed) < self.torture.max {
            match self.random.u8(..20) {
                0..7 if self.mine.len() + self.uncertain.len() < MAX_ALLOCATIONS => self.allocate(),
                0..11 => self.free(),
                11..14 => self.renew(),
                14..19 => self.lock_or_unlock(),
                _ => self.restart_shell(),
            }
        }
        // The lock is released when the session expires, so the next holder waits for that.
        let _ = self.call(json!({"op": "lock", "name": self.final_lock, "wait_ms": 0}));
        self.mine.append(&mut self.uncertain);
        self.mine
    }

    /// Sends a request. Returns the reply, or an error with a flag that is true if the outcome is
    /// unknown.
    fn call(&mut self, request: Value) -> Result<Value, (bool, Value)> {
        let reply = self.shell.call(request);
        match reply["outcome"].as_str() {
            Some("ok") => {
                self.torture.acknowledged.fetch_add(1, Relaxed);
                Ok(reply)
            }
            outcome => Err((outcome == Some("unknown"), reply)),
        }
    }

    fn record(&self) -> std::sync::MutexGuard<'_, Record> {
        self.torture.record.lock().expect("no client has failed")
    }

    fn allocate(&mut self) {
        let size = if self.random.bool() {
            self.random.u64(1..300)
        } else {
            self.random.u64(1..9000)
        };
        let lease_ms = self.random.bool().then(|| self.random.u64(100..4000));
        let mut request = json!({"op": "alloc", "size": size});
        if let Some(lease_ms) = lease_ms {
            request["lease_ms"] = lease_ms.into();
        }
        let requested = Instant::now();
        let Ok(allocation) = self.call(request) else {
            return;
        };
        let (addr, generation) = (
            number(&allocation, "addr"),
            number(&allocation, "generation"),
        );
        let until =
            lease_ms.map(|lease_ms| requested + Duration::from_millis(lease_ms) - TIME_PRECISION);
        {
            let mut record = self.record();
            record.add_number(generation, &allocation);
            record.allocations.insert(
                generation,
                (
                    addr,
                    addr + size,
                    Ownership {
                        since: Instant::now(),
                        until,
                    },
                ),
            );
        }
        let lease = lease_ms.map(|_| {
            (
                text(&allocation, "lease").to_owned(),
                allocation["fence"].clone(),
            )
        });
        if let Some((_, fence)) = &lease {
            self.record()
                .add_number(fence.as_u64().expect("a number"), &allocation);
        }
        let mut mine = Mine {
            addr,
            size,
            generation,
            lease,
            bytes: Some(vec![0; size as usize]),
        };
        self.check(&mine);
        self.write(&mut mine);
        let is_certain = mine.bytes.is_some() || mine.lease.is_some();
        if is_certain {
            &mut self.mine
        } else {
            &mut self.uncertain
        }
        .push(mine);
    }

    /// Fills an allocation with random bytes.
    fn write(&mut self, mine: &mut Mine) {
        let bytes: Vec<u8> = (0..mine.size).map(|_| self.random.u8(..)).collect();
        let mut request =
            json!({"op": "write", "addr": mine.addr, "data": STANDARD.encode(&bytes)});
        if let Some((id, fence)) = &mine.lease {
            request["fence"] = json!({"id": id, "number": fence});
        }
        match self.call(request) {
            Ok(_) => mine.bytes = Some(bytes),
            Err((true, _)) => mine.bytes = None,
            Err((false, reply)) => {
                let has_expired = reply["kind"] == "fenced" && !self.is_mine(mine);
                assert!(
                    has_expired || is_expected(&reply),
                    "a write to what is its own: {reply}"
                );
            }
        }
    }

    /// Checks the contents, if the allocation certainly still belongs to this client.
    fn check(&mut self, mine: &Mine) {
        let Ok(reply) = self.call(json!({"op": "read", "addr": mine.addr, "len": mine.size}))
        else {
            return;
        };
        if let Some(bytes) = &mine.bytes
            && self.is_mine(mine)
        {
            let found = STANDARD.decode(text(&reply, "data")).expect("base64");
            let first = found
                .iter()
                .zip(bytes)
                .position(|(found, wanted)| found != wanted);
            assert_eq!(
                first, None,
                "{} bytes at {}, generation {}",
                mine.size, mine.addr, mine.generation
            );
        }
    }

    /// Whether the allocation certainly still belongs to this client.
    fn is_mine(&self, mine: &Mine) -> bool {
        self.record().allocations[&mine.generation]
            .2
            .until
            .is_none_or(|until| Instant::now() < until)
    }

    /// Records that another client may own the allocation from now on.
    fn release_ownership(&self, mine: &Mine) {
        let now = Instant::now();
        let mut record = self.record();
        let ownership = &mut record
            .allocations
            .get_mut(&mine.generation)
            .expect("it was noted")
            .2;
        ownership.until = Some(ownership.until.map_or(now, |until| until.min(now)));
    }

    fn free(&mut self) {
        if self.mine.is_empty() {
            return;
        }
        let mine = self.mine.swap_remove(self.random.usize(..self.mine.len()));
        self.check(&mine);
        let request = match &mine.lease {
            Some((id, _)) => json!({"op": "release", "lease": id}),
            None => json!({"op": "free", "addr": mine.addr}),
        };
        let before = self.record().allocations[&mine.generation].2;
        self.release_ownership(&mine);
        if let Err((false, reply)) = self.call(request) {
            let has_expired = reply["kind"] == "no_lease"
                && before.until.is_some_and(|until| until <= Instant::now());
            assert!(
                has_expired || is_expected(&reply),
                "an acknowledged allocation is gone: {reply}"
            );
            if mine.lease.is_none() {
                self.record()
                    .allocations
                    .get_mut(&mine.generation)
                    .expect("it was noted")
                    .2 = before;
                self.mine.push(mine);
            }
        }
    }

    fn renew(&mut self) {
        let leased: Vec<usize> = (0..self.mine.len())
            .filter(|at| self.mine[*at].lease.is_some())
            .collect();
        let Some(&at) = self.random.choice(&leased) else {
            return;
        };
        let mine = &self.mine[at];
        let (id, generation) = (
            mine.lease.as_ref().expect("it has one").0.clone(),
            mine.generation,
        );
        let lease_ms = self.random.u64(100..4000);
        let requested = Instant::now();
        let until = requested + Duration::from_millis(lease_ms) - TIME_PRECISION;
        let renewed = self.call(json!({"op": "renew", "lease": id, "lease_ms": lease_ms}));
        if let Err((false, reply)) = &renewed
            && reply["kind"] == "no_lease"
        {
            assert!(
                !self.is_mine(&self.mine[at]),
                "a lease ended early: {reply}"
            );
            self.mine.swap_remove(at);
            return;
        }
        let mut record = self.torture.record.lock().expect("no client has failed");
        let ownership = &mut record
            .allocations
            .get_mut(&generation)
            .expect("it was noted")
            .2;
        match renewed {
            Ok(_) => ownership.until = Some(until),
            Err((true, _)) => ownership.until = ownership.until.map(|before| before.min(until)),
            Err((false, reply)) => assert!(is_expected(&reply), "{reply}"),
        }
    }

    fn lock_or_unlock(&mut self) {
        if let Some((name, fence)) = self.lock.take() {
            let now = Instant::now();
            {
                let ownership = &mut self.torture.record.lock().expect("no client has failed");
                let ownership = &mut ownership.locks.get_mut(&fence).expect("it was noted").1;
                ownership.until = ownership.until.map(|until| until.min(now));
            }
            let _ = self.call(json!({"op": "unlock", "name": name}));
            return;
        }
        let which = self.random.u64(..LOCKS);
        let name = format!("lock-{which}");
        let requested = Instant::now();
        let wait_ms = self.random.u64(..300);
        if let Ok(reply) = self.call(json!({"op": "lock", "name": name, "wait_ms": wait_ms})) {
            let fence = number(&reply, "fence");
            let mut record = self.torture.record.lock().expect("no client has failed");
            record.add_number(fence, &reply);
            record.locks.insert(
                fence,
                (
                    which,
                    Ownership {
                        since: Instant::now(),
                        until: Some(requested + SESSION - TIME_PRECISION),
                    },
                ),
            );
            drop(record);
            self.lock = Some((name, fence));
        }
    }

    /// Kills the shell in the middle of an allocation and starts another. Earlier allocations
    /// remain.
    fn restart_shell(&mut self) {
        self.shell.send(b"{\"op\":\"alloc\",\"size\":100}\n");
        self.shell = start_shell(&self.torture.cluster.lock().expect("it is whole"));
        self.lock = None;
    }
}

/// Whether a server that is dead, frozen or new explains this error, or a session that expired.
fn is_expected(reply: &Value) -> bool {
    let kinds = [
        "unavailable",
        "timeout",
        "unknown",
        "busy",
        "no_session",
        "stopping",
    ];
    reply["kind"]
        .as_str()
        .is_some_and(|kind| kinds.contains(&kind))
}

pub(super) fn final_lock_of(client: u64) -> String {
    format!("last-{client}")
}

fn start_shell(cluster: &Cluster) -> Shell {
    Shell::start_with(cluster, &["--timeout", "2s"])
}
