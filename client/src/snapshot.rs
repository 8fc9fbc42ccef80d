//! Snapshots: the whole cluster's memory at one instant, in one file. Start with
//! [`Cluster::snapshot`].
//!
//! A client only asks for a snapshot. The servers' snapshot processes copy the memory, and one of
//! them, the *master*, writes the file.

#[doc(hidden)]
pub mod connect;
#[doc(hidden)]
pub mod requests;

use std::cell::{Cell, RefCell};
use std::num::NonZeroU32;
use std::path::PathBuf;

use mcomp_config::Config;
use mcomp_net::Cancellation;
pub use mcomp_net::auth::SecretError;
use mcomp_wire::control::{SnapshotCreate, SnapshotCreated, SnapshotProgress};
use uuid::Uuid;

pub use crate::request_error::RequestError;
use crate::transport::outage::warn;
use crate::{Cluster, Error};
use requests::{check_complete, request_with_key, wait_for_queue};

thread_local! {
    /// The warning of this thread's last snapshot, which we don't repeat at every checkpoint.
    static LAST_WARNING: RefCell<Option<String>> = RefCell::default();
}

/// A snapshot that has been written to disk.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// The file's path, on the machine of the snapshot process that wrote it.
    pub path: PathBuf,
    /// The size of the file in bytes.
    pub file_bytes: u64,
}

/// The arguments of [`Cluster::snapshot_with`], which mean the same as those of Python's
/// `mcomp.snapshot`. Start from the default, because later releases can add fields.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotOptions {
    /// Saves only the blocks that have changed, if there is an earlier file to build on. The new
    /// file then needs that one.
    pub incremental: bool,
    /// Keeps only this many of the snapshots that were taken with `keep`, and deletes older ones.
    pub keep: Option<NonZeroU32>,
    /// Accepts that a scratch cluster without a snapshot folder deletes the file when it ends. This
    /// has no effect in other clusters.
    pub temporary: bool,
}

impl SnapshotOptions {
    /// Returns the request for the master, unless the caller expects a file that the cluster won't
    /// keep. Every snapshot that a user asks for passes through here.
    #[doc(hidden)]
    pub fn to_request(self, config: &Config) -> Result<SnapshotCreate, RequestError> {
        let is_kept = !config.is_scratch() || config.job_folder().is_some();
        if is_kept || self.temporary {
            Ok(SnapshotCreate::checkpoint(self.incremental, self.keep))
        } else if config.seeds().is_empty() {
            Err(RequestError::NoFolder)
        } else {
            Err(RequestError::Config(
                "seeds don't tell whether a scratch cluster keeps its snapshots: connect with its \
                 mcomp.cfg instead"
                    .to_owned(),
            ))
        }
    }
}

/// # Snapshots
impl Cluster {
    /// Saves all of the cluster's memory in one file, and waits until that file is on disk.
    ///
    /// The file shows one instant, although other threads and programs go on writing. Python reads
    /// it with `mcomp.open_snapshot`, and `mcomp restore` or `mcomp scratch --resume` loads it.
    ///
    /// The file goes to the folder `snapshot.dir` of mcomp.cfg, which a scratch cluster gets from
    /// `--snapshots` or `--resume`. The call warns of anything that has slowed it down, through
    /// `tracing` or on stderr.
    ///
    /// ```
    /// # let cluster = mcomp_client::Cluster::from_env()?;
    /// let snapshot = cluster.snapshot()?;
    /// assert_eq!(snapshot.path.metadata()?.len(), snapshot.file_bytes);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Snapshot`]: for example, the disk is full, mcomp.cfg's secret has no admin key,
    ///   or a process stayed away for longer than [`Options::timeout`](crate::Options::timeout).
    ///   A scratch cluster without a folder only takes a [temporary](SnapshotOptions::temporary)
    ///   snapshot.
    /// - [`Error::Options`]: the client's options don't come from an mcomp.cfg or from seeds.
    ///
    /// A call that fails or is cancelled can still leave a file.
    pub fn snapshot(&self) -> Result<Snapshot, Error> {
        self.snapshot_with(SnapshotOptions::default())
    }

    /// Like [`Cluster::snapshot`], but with [options](SnapshotOptions).
    pub fn snapshot_with(&self, options: SnapshotOptions) -> Result<Snapshot, Error> {
        let (_, created) = self.request_snapshot(options, &mut |_| {})?;
        check_complete(&created)?;
        let previous = LAST_WARNING.try_with(|last| last.replace(created.warning.clone()));
        if let Some(warning) = &created.warning
            && previous.as_ref() != Ok(&created.warning)
        {
            warn(warning);
        }
        Ok(Snapshot {
            path: created.path.into(),
            file_bytes: created.file_bytes,
        })
    }

    /// Asks the master for a snapshot, and waits out an outage as this client's other calls do.
    /// Also returns the name of the snapshot process whose folder holds the new file.
    #[doc(hidden)]
    pub fn request_snapshot(
        &self,
        options: SnapshotOptions,
        progress: &mut dyn FnMut(SnapshotProgress),
    ) -> Result<(String, SnapshotCreated), Error> {
        let Some(config) = &self.list().options().config else {
            return Err(Error::Options(
                "these options don't say where the snapshot processes are: start from \
                 Options::from_env or Options::from_file"
                    .to_owned(),
            ));
        };
        let request = options.to_request(config)?;
        // Unlike `fastrand`, a UUID differs between a parent and its forked children.
        let key = SnapshotCreate::FIRST_KEY | Uuid::new_v4().as_u64_pair().1;
        // The master itself might be on the machine that a scratch cluster loses.
        let cancellation = Cancellation::when({
            let cluster = self.clone();
            move || cluster.cancellation().check().is_err() || cluster.check_not_lost().is_err()
        });
        let is_outage =
            |error: &Error| matches!(error, Error::Snapshot(error) if error.is_outage());
        let furthest = Cell::new(0);
        let progress = &mut |report: SnapshotProgress| {
            furthest.set(furthest.get().max(report.done));
            progress(report);
        };
        let mut attempt = || {
            self.check_not_lost()?;
            let config = self.admin().current_config(config);
            let created = wait_for_queue(&config, || {
                request_with_key(
                    &config,
                    &request,
                    Some(key),
                    &cancellation,
                    progress,
                    &mut drop,
                )
            });
            if created.is_err() {
                self.check_not_lost()?;
                self.cancellation().check()?;
                self.list().connector().detect_end();
            }
            Ok(created?)
        };
        // A long save can meet several outages. If it has advanced since the first failure, the
        // timeout starts over.
        loop {
            let mut first_failed_at = None;
            let result = self.admin().retry_during_outage(is_outage, || {
                let result = attempt();
                first_failed_at.get_or_insert(furthest.get());
                result
            });
            if !result.as_ref().is_err_and(is_outage) || first_failed_at == Some(furthest.get()) {
                return result;
            }
        }
    }
}
