//! The top level of `mcomp pager`. It accepts connections from programs, and hands each to the
//! *uplink* thread that caches the requested server, starting that thread if necessary.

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

/// The pager for the programs of one job or one user. It caches the blocks that they map from
/// servers on other machines.
pub struct MachinePager {
    listener: Listener,
    uplinks: Arc<Uplinks>,
    /// A handle to the most recent uplink thread for each server. The inner lock is held while a
    /// new uplink connects, which is bounded by a timeout.
    uplink_handles: Mutex<HashMap<CacheId, Arc<Mutex<Weak<UplinkHandle>>>>>,
    /// The number of running threads that serve programs or servers. Lock this before the lease
    /// state.
    threads: Mutex<usize>,
    /// Notified when a thread exits, and when the pager is asked to shut down.
    changed: Condvar,
    /// Set once we stop admitting programs. It is written while `threads` is locked, which provides
    /// the ordering.
    is_ending: AtomicBool,
}

impl MachinePager {
    /// Binds the pager's Unix socket. Programs that connect will wait until [`MachinePager::run`]
    /// is called.
    ///
    /// # Errors
    /// `AddrInUse` if this user already runs a pager with the same name.
    pub fn bind(settings: PagerSettings) -> io::Result<MachinePager> {
        let listener = Listener::bind(&Endpoint::Unix(message::pager_socket(&settings.name)))?;
        // Raise our soft resource limits to the hard limits. We need three descriptors per process
        // and server, each cache is a sparse file as large as a server's memory, and the CPU time
        // limit may have been meant for the one program that started us. If this fails, we carry on
        // with the inherited limit.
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

    /// Serves programs until [`MachinePager::drain`] or [`MachinePager::stop`] shuts the pager
    /// down, or until it has been unused for the duration `idle`.
    ///
    /// # Errors
    /// Fails if dirty pages could not be delivered to their server, or if programs may have read
    /// stale data because this process was suspended beyond a lease.
    pub fn run(&self, idle: Option<Duration>) -> io::Result<()> {
        std::thread::scope(|scope| {
            let serve = move |stream| {
                // If we are shutting down, just close the connection, and the program will start a
                // new pager. Serving it would keep this process alive and holding the socket name,
                // while it accepts no other programs.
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
                .spawn_scoped(scope, accept)
                .map_err(mcomp_process::name_limit)?;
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

    /// Starts a graceful shutdown and flushes all dirty pages to the servers. [`MachinePager::run`]
    /// keeps serving programs, and returns once the last one has disconnected.
    pub fn drain(&self) {
        self.announce(&self.uplinks.is_draining);
    }

    /// Revokes all mappings and shuts down. [`MachinePager::run`] returns once the dirty pages have
    /// reached the servers, or after waiting a lease period for an unresponsive server.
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
            })
            .map_err(mcomp_process::name_limit)?;
        *threads += 1;
        Ok(())
    }

    /// Reads a new program's greeting, and hands the program to the uplink thread for the server
    /// that it wants to map.
    fn admit<'a>(&'a self, scope: &'a Scope<'a, '_>, stream: UnixStream) -> io::Result<()> {
        let (program, server) = Program::greet(stream)?;
        if program.is_plain() {
            return Err(io::Error::other("the program sent no userfaultfd"));
        }
        if let Some(address) = server.address {
            (self.uplinks.settings.suggest_address)(address);
        }
        match self.uplink_handle(scope, server.id) {
            Ok(uplink_handle) => {
                // The uplink thread may have stopped accepting programs in the meantime. We then
                // drop the program, which closes its connection.
                if let Some(programs) = &mut *uplink_handle.programs.lock() {
                    programs.push(program);
                }
                uplink_handle.waker.wake();
            }
            Err(error) => program.end(&error.to_string()),
        }
        Ok(())
    }

    /// Returns a handle to this server's uplink thread. If there is none that still accepts
    /// programs, connects to the server and starts a new thread.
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

    /// Cleans up after a process that has disconnected, on a separate thread. If the process has
    /// exited, we close its metadata sessions so that its allocations can be reused immediately. We
    /// also keep its pages write-protected until its address space is gone.
    fn finish_departure<'a>(&'a self, scope: &'a Scope<'a, '_>, departure: Departure) {
        let Departure {
            program,
            sessions,
            remains,
            is_announced,
        } = departure;
        if !sessions.is_empty() || remains.is_some() {
            // If we can't start a thread, the sessions will simply expire later.
            let _ = self.spawn(scope, "pager-session", move || {
                if !sessions.is_empty() && (is_announced || program.await_exit()) {
                    for session in sessions {
                        (self.uplinks.settings.close_session)(session);
                    }
                }
                // Release the connection now, because a process that announced its exit is waiting
                // for it to close.
                drop(program);
                if let Some(remains) = remains {
                    remains.outlast(|| self.is_ending.load(Relaxed));
                }
            });
        }
    }
}
