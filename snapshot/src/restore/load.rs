//! Writes a snapshot's memory into all servers at once, while a restore keeps them closed.
//!
//! We ask each server's snapshot process to load that server's part from the file. If it can't, for
//! whatever reason, we send the part ourselves. That is safe even if the process was only paused:
//! it writes the same bytes as we do, and the server rejects it once the restore has moved on.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::snapshot::connect::connect_snapshot_process;
use mcomp_client::{Cluster, Error, Options, Outcome};
use mcomp_config::Config;
use mcomp_wire::control::{LoadRange, RestoreBegin, SnapshotLoad};
use mcomp_wire::{Kind, Role};
use uuid::Uuid;

use crate::SnapshotError;
use crate::connect::call_with_progress;
use crate::file::{Chain, MemoryCursor, ProgressFn, RangeContents, STRIPE_BYTES};
use crate::parallel::{Effort, cores, for_each, with_reports};

/// How much memory a thread claims at a time.
const TASK_BYTES: u64 = 16 << 20;
/// Maximum number of threads that write to one server.
const MAX_THREADS: usize = 8;
/// Maximum number of threads that read from another snapshot process or from an object store, both
/// of which limit our connections.
const MAX_REMOTE_READERS: usize = 16;
/// Maximum number of ranges in a SNAPSHOT_LOAD. After a failure, we repeat at most 4 GiB.
const MAX_RANGES: usize = 256;

/// Copies memory from a snapshot into the servers of a running restore.
pub(crate) struct Loader<'a> {
    pub(crate) chain: &'a Chain,
    /// See [`connect_for_restore`].
    pub(crate) cluster: &'a Cluster,
    pub(crate) restore: Uuid,
    /// Whether the memory is new, so that we needn't write zeros.
    pub(crate) is_zeroed: bool,
}

/// Is told how many more bytes have been loaded. Its error stops the work.
type Advance<'a> = &'a (dyn Fn(u64) -> Result<(), SnapshotError> + Sync);

/// Returns a client that keeps to the servers in `config`, for which a restore has been planned.
pub(crate) fn connect_for_restore(config: &Config, role: Role) -> Result<Cluster, Error> {
    Cluster::with_options(Options {
        role,
        has_fixed_servers: true,
        ..Options::for_command(config)
    })
}

impl<'a> Loader<'a> {
    /// Loads `ranges`, none of which may cross from one server to the next.
    pub(super) fn load_everywhere(
        &self,
        config: &Config,
        ranges: &[LoadRange],
        progress: ProgressFn<'_>,
    ) -> Result<(), SnapshotError> {
        let servers = Vec::from_iter(0..config.n());
        let mut at_once = servers.len();
        let mut threads = cores().div_ceil(at_once);
        if self.chain.is_remote() {
            at_once = at_once.min(MAX_REMOTE_READERS);
            threads = threads.min(MAX_REMOTE_READERS / at_once);
        }
        // Relaxed ordering suffices, because the count is only displayed.
        let done = AtomicU64::new(0);
        let failure = OnceLock::new();

        let load_server = |&server: &u32, (): &mut ()| {
            let advance = |bytes| {
                done.fetch_add(bytes, Ordering::Relaxed);
                match failure.get() {
                    Some(_) => Err(Error::Cancelled(Outcome::Fail).into()),
                    None => Ok(()),
                }
            };
            let is_own = |range: &&LoadRange| range.to / config.k() == u64::from(server);
            let own: Vec<LoadRange> = ranges.iter().filter(is_own).copied().collect();
            let Err(error) = self.delegate_or_load(config, server, &own, threads, &advance) else {
                return Ok(());
            };
            let _ = failure.set(error);
            Err(())
        };
        let total = ranges.iter().map(|range| range.len).sum();
        // Only the first failure is of interest, since it causes the others.
        let _ = with_reports(
            || for_each(&servers, Effort::Threads(at_once), load_server),
            || progress(done.load(Ordering::Relaxed).min(total), total),
        );
        if let Some(error) = failure.into_inner() {
            return Err(error);
        }
        progress(total, total);
        Ok(())
    }

    fn delegate_or_load(
        &self,
        config: &Config,
        server: u32,
        ranges: &[LoadRange],
        threads: usize,
        advance: Advance<'_>,
    ) -> Result<(), SnapshotError> {
        let ranges = tasks(ranges).concat();
        let mut rest = &ranges[..];
        let mut should_delegate =
            !self.chain.is_remote() && self.chain.memory_bytes() >= STRIPE_BYTES;
        while should_delegate && !rest.is_empty() {
            let before = rest.len();
            if let Err(error) = self.delegate(config, server, &mut rest, advance) {
                tracing::debug!(%error, "a snapshot process cannot load its server");
            }
            // A process that has got somewhere deserves another try.
            should_delegate = rest.len() < before;
        }
        self.load(server, rest, threads, advance)
    }

    /// Has a server's snapshot process load the ranges in `rest`, and removes those that are done.
    fn delegate(
        &self,
        config: &Config,
        server: u32,
        rest: &mut &[LoadRange],
        advance: Advance<'_>,
    ) -> Result<(), SnapshotError> {
        let (name, mut connection) = connect_snapshot_process(config, server, Role::Admin)?;
        let path = std::path::absolute(self.chain.newest().path()).unwrap_or_default();
        for ranges in rest.chunks(MAX_RANGES) {
            let request = SnapshotLoad {
                restore: self.restore,
                path: path.to_string_lossy().into_owned(),
                fingerprint: self.chain.fingerprint(),
                is_zeroed: self.is_zeroed,
                ranges: ranges.to_vec(),
            };
            call_with_progress(
                config,
                &name,
                &mut connection,
                Kind::SnapshotLoad,
                &request,
                advance,
            )?;
            *rest = &rest[ranges.len()..];
        }
        Ok(())
    }

    /// Reads `ranges` on this machine, and writes them to `server` with up to `threads` threads.
    pub(crate) fn load(
        &self,
        server: u32,
        ranges: &[LoadRange],
        threads: usize,
        advance: Advance<'_>,
    ) -> Result<(), SnapshotError> {
        let run = |task: &Vec<LoadRange>,
                   state: &mut Option<(DedicatedConnection, MemoryCursor<'a>)>| {
            let (link, cursor) = match state {
                Some(state) => state,
                None => state.insert((self.join(server)?, self.chain.cursor())),
            };
            for range in task {
                self.copy(range, cursor, link)?;
            }
            link.finish()?;
            advance(task.iter().map(|range| range.len).sum())
        };
        for_each(
            &tasks(ranges),
            Effort::Threads(threads.min(MAX_THREADS)),
            run,
        )
    }

    fn join(&self, server: u32) -> Result<DedicatedConnection, Error> {
        let mut link = self.cluster.admin().dedicated(server)?;
        let restore = self.restore;
        link.call::<_, ()>(Kind::RestoreJoin, &RestoreBegin { restore })?;
        Ok(link)
    }

    fn copy(
        &self,
        range: &LoadRange,
        cursor: &mut MemoryCursor<'_>,
        link: &mut DedicatedConnection,
    ) -> Result<(), SnapshotError> {
        let zero = |link: &mut DedicatedConnection, start: u64, end: u64| {
            if self.is_zeroed {
                return Ok(());
            }
            link.fill(start, end - start, 0)
        };
        cursor.select(range.from..range.from + range.len);
        let mut written = range.to;
        while let Some(part) = cursor.next_range()? {
            if let RangeContents::Data(bytes) = part.contents {
                let target = range.to + (part.address - range.from);
                zero(link, written, target)?;
                link.write(target, bytes)?;
                written = target + bytes.len() as u64;
            }
        }
        Ok(zero(link, written, range.to + range.len)?)
    }
}

/// Splits large ranges and groups small ones, into tasks of about [`TASK_BYTES`].
fn tasks(ranges: &[LoadRange]) -> Vec<Vec<LoadRange>> {
    let mut tasks = Vec::new();
    let mut task = Vec::new();
    let mut task_bytes = 0;
    for &(mut rest) in ranges {
        while rest.len > 0 {
            let len = rest.len.min(TASK_BYTES - rest.from % TASK_BYTES);
            task.push(LoadRange { len, ..rest });
            task_bytes += len;
            rest.from += len;
            rest.to += len;
            rest.len -= len;
            if task_bytes >= TASK_BYTES {
                tasks.push(std::mem::take(&mut task));
                task_bytes = 0;
            }
        }
    }
    if !task.is_empty() {
        tasks.push(task);
    }
    tasks
}
