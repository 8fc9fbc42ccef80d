//! Resolves host names, so that a slow or dead name server delays only a name's first lookup.
//!
//! getaddrinfo(3) can't be interrupted, and waits five seconds for each name server that is down.
//! Each lookup therefore runs on its own thread, which all callers with that name share, and which
//! outlives their deadlines. Every connection still asks the DNS, so that we follow a changed
//! address. If the answer is late or an error, we use the previous one, as in RFC 8767.
//!
//! A stale address is harmless for connecting, because the handshake verifies the peer. Code that
//! listens on a name needs the current address, and asks the system's resolver instead.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mcomp_process::{StaticPerProcess, thread};

use crate::{Cancellation, Cancelled};

/// A lookup that takes longer than this counts as slow.
const SLOW_LOOKUP: Duration = Duration::from_millis(100);
/// The number of names above which we forget those that nobody is looking up.
const MAX_NAMES: usize = 4096;

static RESOLVER: StaticPerProcess<Resolver> = StaticPerProcess::new();

/// Resolves `host:port` to socket addresses. If the DNS is slow or fails, returns its last answer.
pub fn resolve(
    address: &str,
    deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Vec<SocketAddr>> {
    resolve_patiently(address, deadline, deadline, cancellation)
}

/// Like [`resolve`], but waits until `first_deadline` for this process's first lookup of the name.
pub(crate) fn resolve_patiently(
    address: &str,
    deadline: Instant,
    first_deadline: Instant,
    cancellation: &Cancellation,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let Some((host, port)) = split(address) else {
        let message = format!("{address:?} is not host:port");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    };
    let resolver = RESOLVER.get(Resolver::inherit);
    let mut found = resolver.resolve(host, deadline, first_deadline, cancellation)?;
    for address in &mut found {
        address.set_port(port);
    }
    Ok(found)
}

/// Notes that we might connect to `host:port` later. If the DNS turns out to be slow, we look up
/// all such names concurrently, because a client would otherwise wait for each server in turn.
pub(crate) fn expect(address: &str) {
    if address.parse::<SocketAddr>().is_err()
        && let Some((host, _)) = split(address)
    {
        RESOLVER.get(Resolver::inherit).expect(host);
    }
}

fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// The addresses of a host, without a port.
type Answer = Vec<SocketAddr>;

/// The newest lookup of each host name, or `None` if we only expect to need the name.
type Lookups = HashMap<String, Option<Arc<Lookup>>>;

struct Resolver {
    name_service: fn(&str) -> io::Result<Answer>,
    lookups: Mutex<Lookups>,
}

/// One query of the name service, which may still be running.
struct Lookup {
    began: Instant,
    is_first: bool,
    /// The last answer to an earlier lookup of the name.
    stale: Option<Answer>,
    result: Mutex<Option<io::Result<Answer>>>,
    finished: Condvar,
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver {
            name_service: |host| (host, 0).to_socket_addrs().map(Vec::from_iter),
            lookups: Mutex::default(),
        }
    }
}

impl Resolver {
    /// Creates a forked child's resolver, with those of the parent's answers that were not locked.
    fn inherit(&self) -> Resolver {
        let mut inherited = Lookups::new();
        if let Ok(lookups) = self.lookups.try_lock() {
            for (host, lookup) in lookups.iter() {
                inherited.insert(host.clone(), lookup.as_deref().and_then(Lookup::inherit));
            }
        }
        Resolver {
            name_service: self.name_service,
            lookups: Mutex::new(inherited),
        }
    }

    fn resolve(
        &self,
        host: &str,
        deadline: Instant,
        first_deadline: Instant,
        cancellation: &Cancellation,
    ) -> io::Result<Answer> {
        let lookup = self.begin_or_join(host)?;
        let deadline = if lookup.is_first {
            first_deadline
        } else {
            deadline
        };
        let is_finished = lookup.wait(deadline.min(lookup.began + SLOW_LOOKUP), cancellation)?;
        if !is_finished && lookup.stale.is_none() {
            self.begin_expected()?;
            lookup.wait(deadline, cancellation)?;
        }
        let problem = match (&*lock(&lookup.result), &lookup.stale) {
            (Some(Ok(answer)), _) | (_, Some(answer)) => return Ok(answer.clone()),
            (Some(Err(error)), None) => format!("cannot resolve {host} ({error})"),
            (None, None) => format!("has not resolved {host} in {:.1?}", lookup.began.elapsed()),
        };
        Err(io::Error::other(format!(
            "the DNS {problem}: check the name, and the name servers in /etc/resolv.conf"
        )))
    }

    fn expect(&self, host: &str) {
        entry(&mut lock(&self.lookups), host);
    }

    /// Returns the running lookup of `host`, and starts one if there is none.
    fn begin_or_join(&self, host: &str) -> io::Result<Arc<Lookup>> {
        let mut lookups = lock(&self.lookups);
        let newest = entry(&mut lookups, host);
        if let Some(lookup) = newest
            && lookup.is_running()
        {
            return Ok(Arc::clone(lookup));
        }
        let lookup = self.begin(host, newest.as_deref())?;
        *newest = Some(Arc::clone(&lookup));
        Ok(lookup)
    }

    /// Starts the first lookup of each name that we expect to need.
    fn begin_expected(&self) -> io::Result<()> {
        for (host, newest) in lock(&self.lookups).iter_mut() {
            if newest.is_none() {
                *newest = Some(self.begin(host, None)?);
            }
        }
        Ok(())
    }

    fn begin(&self, host: &str, previous: Option<&Lookup>) -> io::Result<Arc<Lookup>> {
        let lookup = Arc::new(Lookup {
            began: Instant::now(),
            is_first: previous.is_none(),
            stale: previous.and_then(|lookup| lookup.last_answer(lock(&lookup.result).as_ref())),
            result: Mutex::default(),
            finished: Condvar::new(),
        });
        let shared = Arc::clone(&lookup);
        let name_service = self.name_service;
        let host = host.to_owned();
        thread::spawn(c"mcomp-resolve", move || {
            let result = name_service(&host);
            *lock(&shared.result) = Some(result);
            shared.finished.notify_all();
        })?;
        Ok(lookup)
    }
}

/// Returns the entry of `host`, which it creates if necessary.
fn entry<'a>(lookups: &'a mut Lookups, host: &str) -> &'a mut Option<Arc<Lookup>> {
    if lookups.len() > MAX_NAMES {
        lookups.retain(|_, newest| newest.as_deref().is_some_and(Lookup::is_running));
    }
    lookups.entry(host.to_owned()).or_default()
}

impl Lookup {
    fn is_running(&self) -> bool {
        lock(&self.result).is_none()
    }

    /// Waits until the lookup has finished, and returns `false` if the deadline passes first.
    fn wait(&self, deadline: Instant, cancellation: &Cancellation) -> Result<bool, Cancelled> {
        let finished = cancellation.wait(deadline, |time| {
            let (result, _) = self
                .finished
                .wait_timeout_while(lock(&self.result), time, |result| result.is_none())
                .unwrap_or_else(PoisonError::into_inner);
            result.is_some().then_some(())
        })?;
        Ok(finished.is_some())
    }

    /// Returns the newest answer for the name, given this lookup's `result`.
    fn last_answer(&self, result: Option<&io::Result<Answer>>) -> Option<Answer> {
        match result {
            Some(Ok(answer)) => Some(answer.clone()),
            _ => self.stale.clone(),
        }
    }

    /// Returns a finished copy for a forked child, in which this lookup's thread doesn't exist.
    fn inherit(&self) -> Option<Arc<Lookup>> {
        let answer = self.last_answer(self.result.try_lock().ok()?.as_ref())?;
        Some(Arc::new(Lookup {
            began: self.began,
            is_first: false,
            stale: None,
            result: Mutex::new(Some(Ok(answer))),
            finished: Condvar::new(),
        }))
    }
}

/// We use the standard library's locks, because those of `parking_lot` share a global table, which
/// a fork can leave locked.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use mcomp_test_support::wait::{TIMEOUT, wait_until};
    use rustix::fs::{CWD, Mode, mkfifoat};
    use tempfile::TempDir;

    use super::*;

    /// A resolver whose names are the paths of FIFOs. A lookup lasts until the test has written its
    /// answer there.
    fn resolver() -> Resolver {
        Resolver {
            name_service: |host| {
                let ip = fs::read_to_string(host)?.parse();
                Ok(vec![SocketAddr::new(ip.map_err(io::Error::other)?, 0)])
            },
            lookups: Mutex::default(),
        }
    }

    fn new_name(dir: &TempDir, name: &str) -> PathBuf {
        let path = dir.path().join(name);
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        path
    }

    fn ask(resolver: &Resolver, name: &Path, timeout: Duration) -> io::Result<String> {
        let deadline = Instant::now() + timeout;
        let never = Cancellation::default();
        let found = resolver.resolve(name.to_str().unwrap(), deadline, deadline, &never)?;
        Ok(found[0].ip().to_string())
    }

    /// Finishes the running lookup of `name`.
    fn answer(resolver: &Resolver, name: &Path, text: &str) {
        let lookup = lock(&resolver.lookups)[name.to_str().unwrap()].clone();
        let lookup = lookup.expect("a lookup has begun");
        fs::write(name, text).unwrap();
        wait_until("the lookup finishes", || !lookup.is_running());
    }

    #[test]
    fn late_answers_are_kept_and_replaced() {
        let dir = TempDir::new().unwrap();
        let name = new_name(&dir, "node");
        let resolver = resolver();
        let error = ask(&resolver, &name, Duration::ZERO).unwrap_err();
        assert!(error.to_string().starts_with("the DNS has not resolved"));

        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1"),
            ("a failure", "192.0.2.1"),
            ("192.0.2.2", "192.0.2.2"),
        ] {
            answer(&resolver, &name, text);
            assert_eq!(ask(&resolver, &name, TIMEOUT).unwrap(), expected);
        }

        // A forked child has the answer, but doesn't wait for the lookup that its parent runs.
        let child = resolver.inherit();
        answer(&resolver, &name, "192.0.2.3");
        assert_eq!(ask(&child, &name, TIMEOUT).unwrap(), "192.0.2.2");
        answer(&child, &name, "192.0.2.3");
    }

    #[test]
    fn a_slow_lookup_starts_those_of_the_other_names() {
        let dir = TempDir::new().unwrap();
        let [first, second] = ["first", "second"].map(|name| new_name(&dir, name));
        let resolver = resolver();
        resolver.expect(second.to_str().unwrap());
        ask(&resolver, &first, Duration::ZERO).unwrap_err();
        answer(&resolver, &second, "192.0.2.2");
        answer(&resolver, &first, "192.0.2.1");
    }

    #[test]
    fn only_the_first_lookup_has_the_later_deadline() {
        let resolver = Resolver {
            name_service: |_| {
                std::thread::sleep(2 * SLOW_LOOKUP);
                Err(io::Error::other("no such name"))
            },
            lookups: Mutex::default(),
        };
        let now = Instant::now();
        let error = resolver.resolve("node", now, now + TIMEOUT, &Cancellation::default());
        let message = error.unwrap_err().to_string();
        assert!(message.starts_with("the DNS cannot resolve node (no such name)"));
        assert!(!resolver.begin_or_join("node").unwrap().is_first);
    }
}
