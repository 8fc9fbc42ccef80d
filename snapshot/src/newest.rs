//! Searches for the newest snapshot, for `mcomp restore latest` and for the automatic restore.
//!
//! This module does the I/O: it lists the local folder, the folders of all snapshot processes and
//! the backup, and verifies files. The `choice` submodule makes all the decisions.

pub(crate) mod choice;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_wire::Role;

use self::choice::{Choice, NoChoice, Place, RestoreTrigger, Survey};
use crate::SnapshotError;
use crate::connect::file_keys;
use crate::file::{
    Chain, FileError, FileKeys, Folder, Meta, ProgressFn, SnapshotEntry, SnapshotFile, Unsigned,
    authenticate, io_error,
};
use crate::members::current_config;
use crate::peer_folder::{folder_of_peer, local_folder};
use crate::requests::snapshotter_status;
use crate::restore::{Restore, RestoreOptions, no_majority};
use crate::s3::{SnapshotPath, has_store_credentials, is_in_object_store, is_outage};
use crate::trust::check_writer;

/// Maximum number of times a command runs the search. We start over if a file disappears after
/// being listed, since pruning may have removed it in favor of a newer snapshot.
const MAX_SEARCHES: u32 = 4;

/// The name of the backup location in messages to the user.
const BACKUP: &str = "the backup";

/// The newest snapshot across all snapshot folders and the backup, verified and ready to be
/// restored.
#[derive(Debug)]
pub struct Newest {
    /// The prepared restore.
    pub restore: Restore,
    /// The path of the snapshot file. It starts with `snapshotter-ID:` if the file is read through
    /// a snapshot process.
    pub path: PathBuf,
    /// Says which cluster took the snapshot and when, and whether it is empty. It is worded to
    /// follow "a snapshot" in a message, as in "of cluster NAME (ID ...) from TIME".
    pub origin: String,
    /// Whether this may not be the snapshot that the operator expects: either it is empty, or the
    /// search skipped a location or a file that might hold a newer snapshot.
    pub needs_warning: bool,
    /// Messages for the operator about what the search skipped: unavailable locations, newer but
    /// damaged snapshots, and other clusters' snapshots.
    pub notes: Vec<String>,
}

impl Newest {
    /// Finds the newest complete snapshot and prepares it like [`Restore::prepare_with`]. A
    /// majority of the Raft voters must be reachable, and so must server 0.
    ///
    /// With `skips_unavailable`, unreadable locations and files are skipped instead of failing the
    /// search, unless that leaves only an empty snapshot. `progress` is called with the bytes
    /// verified and the total, separately for each file.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NewestUnknown`] if a newer snapshot might exist,
    /// [`SnapshotError::NothingToRestore`] if there is no valid snapshot or the candidates come
    /// from several earlier clusters, [`SnapshotError::NeedsChoice`] if the newest snapshot lacks
    /// what an older one has, and any error from [`Restore::prepare`].
    pub fn find(
        config: &Config,
        options: RestoreOptions,
        skips_unavailable: bool,
        progress: ProgressFn<'_>,
    ) -> Result<Newest, SnapshotError> {
        let backup = SnapshotPath::of_backup(config);
        let config = &current_config(config);
        let cluster = Cluster::with_options(Options {
            role: Role::Admin,
            ..Options::for_command(config)
        })?;
        let trigger = if skips_unavailable {
            RestoreTrigger::SkipUnavailable
        } else {
            RestoreTrigger::Operator
        };
        let mut searches = 1;
        loop {
            let mut search = Search::begin(config, &cluster, options, trigger)?;
            let mut replying_process = None;
            for location in Location::all(config, backup.as_ref()) {
                let error = search.list(location);
                if let (Location::Process(id), None) = (location, error) {
                    replying_process.get_or_insert(id);
                }
            }
            if let Some(id) = replying_process {
                search.check_for_unknown_backup(id)?;
            }
            match search.choose(progress) {
                Err(reason) if is_file_gone(&reason) && searches < MAX_SEARCHES => searches += 1,
                Err(reason) => return Err(search.explain(reason)),
                Ok(choice) => {
                    let Some(reason) = choice.uncertainty.clone() else {
                        return search.prepare(choice);
                    };
                    let fallback = search.advisable(&choice);
                    return Err(SnapshotError::NewestUnknown { reason, fallback });
                }
            }
        }
    }
}

/// A location that may contain snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Location<'a> {
    /// The snapshot folder on this machine.
    Local,
    /// The folder of the snapshot process with this ID, read over the network.
    Process(u32),
    Backup(&'a SnapshotPath),
}

impl<'a> Location<'a> {
    /// Returns all of a cluster's snapshot locations, nearest first.
    pub(crate) fn all(config: &Config, backup: Option<&'a SnapshotPath>) -> Vec<Location<'a>> {
        let with_process = (0..)
            .zip(config.servers())
            .filter(|(_, server)| server.snapshot.is_some());
        let processes = with_process.map(|(id, _)| Location::Process(id));
        [Location::Local]
            .into_iter()
            .chain(processes)
            .chain(backup.map(Location::Backup))
            .collect()
    }

    /// Returns the name to use in messages.
    pub(crate) fn name(self) -> String {
        match self {
            Location::Local => "the folder of this machine".to_owned(),
            Location::Process(id) => format!("snapshot process {id}"),
            Location::Backup(_) => BACKUP.to_owned(),
        }
    }

    fn open(self, config: &Config) -> Result<Option<Folder>, FileError> {
        match self {
            // Ignore errors, because the user running the command may not be allowed to read the
            // local folder. We also list it through the local snapshot process anyway.
            Location::Local => Ok(local_folder(config).ok().flatten()),
            Location::Process(id) => Ok(Some(folder_of_peer(config, id))),
            // A missing backup folder is an error rather than an empty one, because its disk may
            // just be unmounted.
            Location::Backup(path) => Ok(Some(Folder::open(path.clone())?.into_backup())),
        }
    }
}

/// The state of one search for the newest snapshot.
#[derive(Debug)]
pub(crate) struct Search<'a> {
    config: &'a Config,
    options: RestoreOptions,
    keys: Option<FileKeys>,
    survey: Survey,
    /// The open folder for each entry of `survey.places`, or `None` if it couldn't be opened.
    folders: Vec<Option<Folder>>,
    /// Whether we couldn't list a location because of our own credentials or settings.
    lacks_access: bool,
}

impl<'a> Search<'a> {
    /// Starts a search by reading what the cluster's metadata has recorded about snapshots. We do
    /// this before listing any folder, so that the recorded snapshot already existed when the
    /// listings were made.
    pub(crate) fn begin(
        config: &'a Config,
        cluster: &Cluster,
        options: RestoreOptions,
        trigger: RestoreTrigger,
    ) -> Result<Search<'a>, SnapshotError> {
        let records = cluster.admin().snapshot_records().map_err(no_majority)?;
        let has_allocations = cluster.space_report().map_err(no_majority)?.allocations > 0;
        let cluster_id = cluster
            .admin()
            .dedicated(0)?
            .welcome()
            .cluster_id()
            .ok_or_else(|| {
                SnapshotError::unavailable(
                    "server 0",
                    "it does not have the metadata yet: try again",
                )
            })?;
        let survey = Survey {
            cluster_id,
            records,
            has_allocations,
            places: Vec::new(),
            trigger,
        };
        Ok(Search {
            config,
            options,
            keys: file_keys(config)?,
            survey,
            folders: Vec::new(),
            lacks_access: false,
        })
    }

    /// Lists a location and adds it to the search. Returns the error message if the listing failed
    /// or is incomplete. The exception is the local folder, which we silently leave out in that
    /// case.
    pub(crate) fn list(&mut self, location: Location<'_>) -> Option<String> {
        let mut folder = None;
        let mut listing = Vec::new();
        let error = match location.open(self.config) {
            Err(error) => Some(error),
            Ok(None) => None,
            Ok(Some(opened)) => {
                let scanned = opened.scan();
                folder = Some(match location {
                    // A new handle has no connections, so we don't keep one while we ask the same
                    // process for its status.
                    Location::Process(id) => folder_of_peer(self.config, id),
                    Location::Local | Location::Backup(_) => opened,
                });
                match scanned {
                    Ok((entries, read_error)) => {
                        listing = entries;
                        read_error
                    }
                    Err(error) => Some(error),
                }
            }
        };
        if matches!(location, Location::Local) && error.is_some() {
            return None;
        }
        if let Some(error) = &error {
            self.lacks_access |= is_lack_of_access(error);
        }
        // The snapshot that was last restored can come from a cluster with another name.
        let restored = self.survey.records.restored().map(|at| at.cluster_id);
        let is_wanted = |meta: &Meta| {
            meta.cluster == self.config.name()
                || (meta.cluster_id != 0 && Some(meta.cluster_id) == restored)
        };
        listing.retain(|entry| entry.meta.as_ref().is_none_or(is_wanted));
        // A listing can omit files without any error. An empty folder may be the mount point of a
        // disk that isn't mounted yet, and a backup folder in that state may even have received new
        // copies.
        let may_omit = listing.is_empty() || matches!(location, Location::Backup(_));
        let may_hide_good_copy = match location {
            Location::Backup(path) => is_in_object_store(path) || listing.is_empty(),
            Location::Local | Location::Process(_) => false,
        };
        let listing_error = error.map(|error| error.to_string());
        self.folders.push(folder);
        self.survey.places.push(Place {
            name: location.name(),
            listing,
            listing_error: listing_error.clone(),
            may_omit,
            may_hide_good_copy,
        });
        listing_error
    }

    /// If snapshot process `id` has a backup but our configuration has none, records the backup as
    /// a location that we failed to list. That happens if our mcomp.cfg is outdated, or if the
    /// backup is configured through an environment variable of the systemd units.
    fn check_for_unknown_backup(&mut self, id: u32) -> Result<(), SnapshotError> {
        if self.config.snapshot().backup.is_some()
            || snapshotter_status(self.config, id)?.backup.is_none()
        {
            return Ok(());
        }
        let error = format!(
            "snapshot process {id} has one, but {} has none: set snapshot.backup there",
            self.config.path().display()
        );
        self.lacks_access = true;
        self.folders.push(None);
        self.survey.places.push(Place {
            name: BACKUP.to_owned(),
            listing: Vec::new(),
            listing_error: Some(error),
            may_omit: true,
            may_hide_good_copy: true,
        });
        Ok(())
    }

    /// Decides whether to suggest `--skip-unavailable`, which would restore the snapshot
    /// `fallback`. If so, returns that snapshot's cluster and time for the message. We don't
    /// suggest it if the snapshot is empty, or if a location is only unreadable because of our own
    /// credentials or settings.
    pub(crate) fn advisable<F>(&self, fallback: &Choice<F>) -> Option<String> {
        if self.lacks_access || fallback.is_empty {
            return None;
        }
        Some(origin(&fallback.meta))
    }

    /// Like [`Search::advisable`], but first works out which snapshot `--skip-unavailable` would
    /// restore. Use this when the search has failed because a location, or the file `unreadable`,
    /// couldn't be read.
    pub(crate) fn advisable_fallback(&self, unreadable: Option<&Path>) -> Option<String> {
        self.advisable(&self.survey.fallback(unreadable)?)
    }

    /// Chooses the newest of the listed snapshots whose whole chain of files passes
    /// verification.
    pub(crate) fn choose(
        &self,
        progress: ProgressFn<'_>,
    ) -> Result<Choice<SnapshotFile>, NoChoice> {
        self.survey.choose(|place, entry| {
            let folder = self.folders[place]
                .as_ref()
                .expect("a place with entries was opened");
            verify(
                self.config,
                folder,
                entry,
                self.keys.as_ref(),
                self.options.unsigned,
                progress,
            )
        })
    }

    /// Prepares the restore of the chosen snapshot.
    pub(crate) fn prepare(&self, choice: Choice<SnapshotFile>) -> Result<Newest, SnapshotError> {
        let mut notes: Vec<String> = self
            .listing_errors()
            .map(|listing_error| format!("skipped {listing_error}"))
            .collect();
        notes.extend(
            choice
                .passed_over
                .iter()
                .map(|name| format!("the newer snapshot {name} is damaged or missing")),
        );
        for name in self.survey.unranked(&choice) {
            notes.push(format!(
                "skipped {name}, which is damaged and might be newer"
            ));
        }
        let needs_warning = choice.is_empty || !notes.is_empty();
        let mut origin = origin(&choice.meta);
        if choice.is_empty {
            origin += ", with empty memory";
        }
        if let Some(discarded) = self.survey.discarded().filter(|entry| entry.has_memory) {
            notes.push(format!(
                "a restore has discarded the newer snapshot {}: name that file to return to it",
                discarded.path.display()
            ));
        }
        if !choice.meta.belongs_to(self.survey.cluster_id) {
            notes.push("the snapshot is not of this cluster, but of an earlier one".to_owned());
        } else if self.survey.has_other_cluster() {
            notes.push(
                "another cluster with this name has snapshots too: see `mcomp snapshot ls`, with \
                 and without --backup"
                    .to_owned(),
            );
        }
        let unpoisoned = self
            .survey
            .newest_unpoisoned(choice.meta.cluster_id)
            .map(|entry| entry.path.clone());
        let chain = Chain::of_files(choice.files)?;
        let path = chain.newest().path().to_owned();
        let restore = Restore::of_verified(self.config, chain, self.options, |_| unpoisoned)?;
        Ok(Newest {
            restore,
            path,
            origin,
            needs_warning,
            notes,
        })
    }

    /// Converts the reason why no snapshot was chosen into an error for the user.
    pub(crate) fn explain(&self, reason: NoChoice) -> SnapshotError {
        let describe = |entry: &SnapshotEntry| entry.path.display().to_string();
        match reason {
            NoChoice::ListingFailed => SnapshotError::NewestUnknown {
                reason: self.listing_errors().collect::<Vec<_>>().join("; "),
                fallback: self.advisable_fallback(None),
            },
            NoChoice::File(ref error @ FileError::Io { ref path, .. }) => {
                let fallback = self.advisable_fallback(Some(path));
                SnapshotError::NewestUnknown {
                    reason: error.to_string(),
                    fallback: fallback.filter(|_| !is_lack_of_access(error)),
                }
            }
            NoChoice::File(error) => error.into(),
            NoChoice::OnlyEmpty(meta) => {
                let mut reasons = vec![format!(
                    "the newest available snapshot is {}, {}, and it is empty",
                    meta.name(),
                    origin(&meta)
                )];
                reasons.extend(self.listing_errors());
                SnapshotError::NewestUnknown {
                    reason: reasons.join("; "),
                    fallback: None,
                }
            }
            // Unreadable locations might have snapshots, so we can't claim that there are none.
            NoChoice::Nothing if self.listing_errors().next().is_some() => {
                SnapshotError::NewestUnknown {
                    reason: self.listing_errors().collect::<Vec<_>>().join("; "),
                    fallback: None,
                }
            }
            NoChoice::Nothing if self.survey.records.restored().is_some() => {
                SnapshotError::NothingToRestore {
                    reason: "no place has a valid copy of the snapshot that was last restored, or \
                             of a later one: put that file into snapshot.dir, or restore another \
                             one by its name (see `mcomp snapshot ls`)"
                        .to_owned(),
                }
            }
            NoChoice::Nothing => SnapshotError::NothingToRestore {
                reason: "no place has a valid snapshot of this cluster: put one into snapshot.dir"
                    .to_owned(),
            },
            NoChoice::Predecessor => SnapshotError::NothingToRestore {
                reason: "only an earlier cluster with this name has saved memory".to_owned(),
            },
            NoChoice::Rivals { own, earlier } => SnapshotError::NeedsChoice {
                reason: format!(
                    "this cluster has saved {}, but it doesn't descend from an earlier cluster \
                     with this name, which has saved {}: restore one of them by its name. If you \
                     keep this cluster's data, also move the earlier cluster's files out of the \
                     snapshot folders and the backup, or you will be asked again",
                    own.display(),
                    earlier.display()
                ),
            },
            NoChoice::NoTable { newest, older } => {
                let advice = match older {
                    Some(older) => format!(
                        "restore the older {} to keep them, or the newest by its name to keep only \
                         the bytes",
                        older.display()
                    ),
                    None => "restore it by its name to keep only the bytes".to_owned(),
                };
                SnapshotError::NeedsChoice {
                    reason: format!(
                        "the newest snapshot {} has no allocation table, and would erase all \
                         names: {advice}",
                        newest.display()
                    ),
                }
            }
            NoChoice::Ambiguous(newest) => SnapshotError::NothingToRestore {
                reason: format!(
                    "several earlier clusters have this name: restore one of {}",
                    newest.iter().map(describe).collect::<Vec<_>>().join(", ")
                ),
            },
        }
    }

    fn listing_errors(&self) -> impl Iterator<Item = String> {
        let listing_error =
            |place: &Place| Some(format!("{}: {}", place.name, place.listing_error.as_ref()?));
        self.survey.places.iter().filter_map(listing_error)
    }
}

/// Says which cluster took a snapshot and when. The ID is printed as in `mcomp snapshot ls`.
fn origin(meta: &Meta) -> String {
    let time = Timestamp::from_microsecond(meta.created_us).unwrap_or_default();
    format!(
        "of cluster {} (ID {:016x}) from {time:.0}",
        meta.cluster, meta.cluster_id
    )
}

/// Whether an error is caused by our own credentials or settings, rather than by an outage. If we
/// have no object store credentials, our endpoint is probably not configured either, so we then
/// blame our settings even for what looks like an outage.
fn is_lack_of_access(error: &FileError) -> bool {
    match error {
        FileError::Io { path, source, .. } if is_in_object_store(path) => {
            !is_outage(source) || !has_store_credentials()
        }
        _ => error.is_denied(),
    }
}

fn is_file_gone(reason: &NoChoice) -> bool {
    matches!(
        reason,
        NoChoice::File(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound
    )
}

/// Opens a listed file, checks that it is still the same snapshot, and verifies its origin and
/// every chunk.
fn verify(
    config: &Config,
    folder: &Folder,
    entry: &SnapshotEntry,
    keys: Option<&FileKeys>,
    unsigned: Unsigned,
    progress: ProgressFn<'_>,
) -> Result<SnapshotFile, FileError> {
    let file = SnapshotFile::open_in(folder.dir(), &entry.name)?;
    let identity = |meta: &Meta| (meta.cut, meta.parent, meta.position());
    if entry.meta.as_ref().map(identity) != Some(identity(file.meta())) {
        let source = std::io::Error::other("it has changed since it was listed");
        return Err(io_error("read", &entry.path)(source));
    }
    check_writer(Some(config), &file, keys, unsigned)?;
    authenticate(&file, keys, unsigned)?;
    file.verify(progress)?;
    Ok(file)
}
