//! `mcomp pager`: it accepts programs, and starts an uplink for each server that they map.

use std::collections::HashMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::thread::{Builder, Scope};
use std::time::Duration;

use mcomp_coherence::LeaseOverrun;
use mcomp_net::{Endpoint, Listener};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cache::eviction::CacheSizes;
use crate::cache::lease::Leases;
use crate::cache::uplink::{Departure, PagerSettings, Uplink, UplinkHandle, Uplinks};
use crate::event;
use crate::message::{self, CacheId};
use crate::program::Program;

/// Pager for the programs of one job, or of one user. It caches the blocks that they map of other
/// machines.
pub struct MachinePager {
    listener: Listener,
    uplinks: Arc<Uplinks>,
    /// The last uplink for each server. The inner lock is held while one connects, which has a
    /// deadline.
    uplink_handles: Mutex<HashMap<CacheId, Arc<Mutex<Weak<UplinkHandle>>>>>,
    /// Number of threads for programs and uplinks. Taken before the lock of the leases.
    threads: Mutex<usize>,
    /// Signalled when one of them ends, and when the pager is to end.
    changed: Condvar,
    /// Whether no more programs are admitted. The lock of `threads` orders it.
    is_ending: AtomicBool,
}

impl MachinePager {
    /// Takes the socket of the pager. Programs wait there until [`MachinePager::run`].
    ///
    /// # Errors
    /// `AddrInUse` if this user has a pager of the same name.
    pub fn bind(settings: PagerSettings) -> io::Result<MachinePager> {
        let listener = Listener::bind(&Endpoint::Unix(message::pager_socket(&settings.name)))?;
        // Each process needs three descriptors for each server, and a cache is a file as large as
        // the server's memory. The limit of processor time may be that of one program. After an
        // error the inherited limit stays.
        for resource in [Resource::Nofile, Resource::Fsize, Resource::Cpu] {
            let maximum = getrlimit(resource).maximum;
            let _ = setrlimit(
                resource,
                Rlimit {
                    current: maximum,
                    maximum,
                },
            );
        }
        let leases = Leases::new()?;
        let sizes = CacheSizes::new(settings.cache_bytes);
        let uplinks = Arc::new(Uplinks {
            settings,
            leases,
            sizes,
            is_draining: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            has_lost_stores: AtomicBool::new(false),
        });
        Ok(MachinePager {
            listener,
            uplinks,
            uplink_handles: Mutex::default(),
            threads: Mutex::new(0),
            changed: Condvar::new(),
            is_ending: AtomicBool::new(false),
        })
    }

    /// Serves programs until [`MachinePager::drain`] or [`MachinePager::stop`] ends it, or until it
    /// has had no work for the time `idle`.
    ///
    /// # Errors
    /// Stores were lost, or programs may have loaded stale bytes because the process was suspended.
    pub fn run(&self, idle: Option<Duration>) -> io::Result<()> {
        std::thread::scope(|scope| {
            let serve = move |stream| {
                // The program starts the next pager. This one would keep the name, and accept no
                // other program of the job.
                let threads = self.threads.lock();
                if self.is_ending.load(Relaxed) {
                    return Ok(());
                }
                self.spawn_locked(threads, scope, "pager-admit", move || {
                    if let Err(error) = self.admit(scope, stream) {
                        tracing::debug!(%error, "a program has left before it mapped memory");
                    }
                })
            };
            let accept = move || event::accept_programs(&self.listener, &[], serve);
            Builder::new()
                .name("pager-accept".to_owned())
                .spawn_scoped(scope, accept)?;
            self.await_end(idle);
            self.listener.close();
            io::Result::Ok(())
        })?;
        if self.uplinks.has_lost_stores.load(Relaxed) {
            return Err(io::Error::other(
                "stores of programs have not reached their server: run `mcomp health`",
            ));
        }
        if self.is_stale() {
            return Err(io::Error::other(
                "the pager was suspended for longer than mapping.lease: start it again",
            ));
        }
        Ok(())
    }

    /// Sends all stores to the servers. [`MachinePager::run`] serves the programs on, and returns
    /// after the last one.
    pub fn drain(&self) {
        self.announce(&self.uplinks.is_draining);
    }

    /// Ends all mappings. [`MachinePager::run`] returns when their stores are at the servers, or
    /// after a lease without a reply.
    pub fn stop(&self) {
        self.announce(&self.uplinks.is_stopping);
    }

    fn announce(&self, flag: &AtomicBool) {
        flag.store(true, Relaxed);
        let slots: Vec<_> = self.uplink_handles.lock().values().cloned().collect();
        for uplink_handle in slots.iter().filter_map(|slot| slot.lock().upgrade()) {
            uplink_handle.waker.wake();
        }
        let _threads = self.threads.lock();
        self.changed.notify_all();
    }

    fn is_stale(&self) -> bool {
        self.uplinks.leases.overrun(LeaseOverrun::is_stale)
    }

    fn await_end(&self, idle: Option<Duration>) {
        let Uplinks {
            is_draining,
            is_stopping,
            ..
        } = &*self.uplinks;
        let mut threads = self.threads.lock();
        loop {
            let is_drained = is_draining.load(Relaxed) && *threads == 0;
            if is_stopping.load(Relaxed) || is_drained || self.is_stale() {
                break;
            }
            let Some(idle) = idle else {
                self.changed.wait(&mut threads);
                continue;
            };
            let timed_out = self.changed.wait_for(&mut threads, idle).timed_out();
            if timed_out && *threads == 0 {
                break;
            }
        }
        self.is_ending.store(true, Relaxed);
    }

    fn spawn<'a>(
        &'a self,
        scope: &'a Scope<'a, '_>,
        name: &str,
        main: impl FnOnce() + Send + 'a,
    ) -> io::Result<()> {
        self.spawn_locked(self.threads.lock(), scope, name, main)
    }

    fn spawn_locked<'a>(
        &'a self,
        mut threads: MutexGuard<'_, usize>,
        scope: &'a Scope<'a, '_>,
        name: &str,
        main: impl FnOnce() + Send + 'a,
    ) -> io::Result<()> {
        Builder::new()
            .name(name.to_owned())
            .spawn_scoped(scope, move || {
                main();
                *self.threads.lock() -= 1;
                self.changed.notify_all();
            })?;
        *threads += 1;
        Ok(())
    }

    /// Passes a program to the uplink of the server that it asks for.
    fn admit<'a>(&'a self, scope: &'a Scope<'a, '_>, stream: UnixStream) -> io::Result<()> {
        let (program, cache) = Program::greet(stream)?;
        let id = match cache {
            Some(id) if !program.is_plain() => id,
            _ => {
                return Err(io::Error::other(
                    "the program sent no cache ID or no userfaultfd",
                ));
            }
        };
        match self.uplink_handle(scope, id) {
            Ok(uplink_handle) => {
                // If the uplink has closed meanwhile, dropping the program closes its connection.
                if let Some(programs) = &mut *uplink_handle.programs.lock() {
                    programs.push(program);
                }
                uplink_handle.waker.wake();
            }
            Err(error) => program.end(&error.to_string()),
        }
        Ok(())
    }

    /// Returns the entrance of an open uplink.
    fn uplink_handle<'a>(
        &'a self,
        scope: &'a Scope<'a, '_>,
        id: CacheId,
    ) -> io::Result<Arc<UplinkHandle>> {
        let slot = Arc::clone(self.uplink_handles.lock().entry(id).or_default());
        let mut slot = slot.lock();
        if let Some(uplink_handle) = slot.upgrade()
            && uplink_handle.programs.lock().is_some()
        {
            return Ok(uplink_handle);
        }
        let uplink = Uplink::open(&self.uplinks, id)?;
        let uplink_handle = Arc::clone(&uplink.uplink_handle);
        self.spawn(scope, "pager-uplink", move || {
            uplink.run(|departure| self.finish_departure(scope, departure))
        })?;
        *slot = Arc::downgrade(&uplink_handle);
        Ok(uplink_handle)
    }

    /// Closes the sessions of a process that has ended, so that its allocations can be reused at
    /// once. Keeps its pages protected.
    fn finish_departure<'a>(&'a self, scope: &'a Scope<'a, '_>, departure: Departure) {
        let Departure {
            program,
            sessions,
            remains,
            is_announced,
        } = departure;
        if !sessions.is_empty() || remains.is_some() {
            // Without a thread, the sessions expire.
            let _ = self.spawn(scope, "pager-session", move || {
                if !sessions.is_empty() && (is_announced || program.await_exit()) {
                    for session in sessions {
                        (self.uplinks.settings.close_session)(session);
                    }
                }
                // An announced exit waits for this drop.
                drop(program);
                if let Some(remains) = remains {
                    remains.outlast(|| self.is_ending.load(Relaxed));
                }
            });
        }
    }
}
