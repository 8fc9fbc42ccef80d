//! The pager of a machine, `mcomp pager`: it accepts programs, and starts an uplink for each server that they map.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::thread::{Builder, Scope};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::event;
use crate::message::{self, CacheId, Demand, Notice, Registration};
use crate::program::Program;
use crate::uplink::{Entrance, PagerSettings, Uplink, Uplinks};

/// Pager for the programs of one user on one machine. It caches the blocks that they map of other machines.
pub struct MachinePager {
    listener: UnixListener,
    uplinks: Arc<Uplinks>,
    /// The last uplink for each server. The inner lock is held while one connects, which has a deadline.
    entrances: Mutex<HashMap<CacheId, Arc<Mutex<Weak<Entrance>>>>>,
    /// Number of threads for programs and uplinks. Taken alone.
    threads: Mutex<usize>,
    /// Signalled when one of them ends, and at the stop.
    changed: Condvar,
}

impl MachinePager {
    /// Takes the socket of the pager. Programs wait there until [`MachinePager::run`].
    ///
    /// # Errors
    /// `AddrInUse` if this user has a pager of the same name.
    pub fn bind(settings: PagerSettings) -> io::Result<MachinePager> {
        let listener = UnixListener::bind_addr(&message::pager_address(&settings.name)?)?;
        // Each mapping needs three descriptors. With a lower limit, fewer mappings are possible.
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        let (leases, count, is_stopping, has_lost_stores) = Default::default();
        let uplinks = Arc::new(Uplinks { settings, leases, count, is_stopping, has_lost_stores });
        Ok(MachinePager {
            listener,
            uplinks,
            entrances: Mutex::default(),
            threads: Mutex::new(0),
            changed: Condvar::new(),
        })
    }

    /// Serves programs until [`MachinePager::stop`], or until it has had no work for the time `idle`.
    ///
    /// # Errors
    /// Stores were lost, or the process was suspended for longer than its lease.
    pub fn run(&self, idle: Option<Duration>) -> io::Result<()> {
        std::thread::scope(|scope| {
            let serve = move |stream| {
                self.spawn(scope, "pager-admit", move || {
                    if let Err(error) = self.admit(scope, stream) {
                        tracing::debug!(%error, "a program has left before it mapped memory");
                    }
                })
            };
            let accept = move || event::accept_programs(&self.listener, &[], serve);
            Builder::new().name("pager-accept".to_owned()).spawn_scoped(scope, accept)?;
            let mut threads = self.threads.lock();
            while !self.uplinks.is_stopping.load(Relaxed) && !self.uplinks.leases.is_overrun() {
                match idle {
                    Some(idle) if self.changed.wait_for(&mut threads, idle).timed_out() && *threads == 0 => break,
                    Some(_) => {}
                    None => self.changed.wait(&mut threads),
                }
            }
            drop(threads);
            // A program that has just connected is still served.
            io::Result::Ok(rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both)?)
        })?;
        match (self.uplinks.has_lost_stores.load(Relaxed), self.uplinks.leases.is_overrun()) {
            (true, _) => Err(io::Error::other("stores of programs have not reached their server: run `mcomp health`")),
            (_, true) => Err(io::Error::other("the pager was suspended for longer than mapping.lease: start it again")),
            _ => Ok(()),
        }
    }

    /// Ends all mappings. [`MachinePager::run`] returns when their stores are at the servers.
    pub fn stop(&self) {
        self.uplinks.is_stopping.store(true, Relaxed);
        let slots: Vec<_> = self.entrances.lock().values().cloned().collect();
        slots.iter().filter_map(|slot| slot.lock().upgrade()).for_each(|entrance| entrance.waker.wake());
        let _threads = self.threads.lock();
        self.changed.notify_all();
    }

    fn spawn<'a>(&'a self, scope: &'a Scope<'a, '_>, name: &str, main: impl FnOnce() + Send + 'a) -> io::Result<()> {
        let mut threads = self.threads.lock();
        Builder::new().name(name.to_owned()).spawn_scoped(scope, move || {
            main();
            *self.threads.lock() -= 1;
            self.changed.notify_all();
        })?;
        *threads += 1;
        Ok(())
    }

    /// Gives a program the cache that it asks for, and passes its mapping to the uplink.
    fn admit<'a>(&'a self, scope: &'a Scope<'a, '_>, stream: UnixStream) -> io::Result<()> {
        let id = match message::receive(&stream)?.0 {
            Demand::Cache(id) => id,
            other => return Err(other.out_of_order()),
        };
        let entrance = match self.entrance(scope, id) {
            Ok(entrance) => entrance,
            Err(error) => return Notice::Revoked(error.to_string()).send(&stream),
        };
        message::send(
            &stream,
            &Notice::File { offset: 0, number: 0 },
            &[entrance.file.as_fd(), entrance.timer.as_fd()],
        )?;
        let (registration, userfault) = Registration::of(message::receive(&stream)?, self.uplinks.settings.k_bytes)?;
        let userfault = userfault.ok_or_else(|| io::Error::other("a cache cannot be mapped without userfaultfd"))?;
        if let Some(programs) = &mut *entrance.programs.lock() {
            programs.push(Program::new(Some(userfault), registration, stream));
        }
        entrance.waker.wake();
        Ok(())
    }

    /// Returns the entrance of an open uplink.
    fn entrance<'a>(&'a self, scope: &'a Scope<'a, '_>, id: CacheId) -> io::Result<Arc<Entrance>> {
        let slot = Arc::clone(self.entrances.lock().entry(id).or_default());
        let mut slot = slot.lock();
        if let Some(entrance) = slot.upgrade().filter(|entrance| entrance.programs.lock().is_some()) {
            return Ok(entrance);
        }
        let uplink = Uplink::open(&self.uplinks, id)?;
        let entrance = Arc::clone(&uplink.entrance);
        self.spawn(scope, "pager-uplink", move || uplink.run())?;
        *slot = Arc::downgrade(&entrance);
        Ok(entrance)
    }
}
