//! A run: its settings, its temporary folder and its results.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::measure::Sample;
use crate::placement::Cores;
use crate::raw;
use crate::result::{CaseResult, Row};
use crate::scratch::Scratch;

/// Settings of a run.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Number of measurements of each system in each case.
    pub(crate) rounds: usize,
    /// Duration of each measurement.
    pub(crate) window: Duration,
    /// Measures only cases with this text in their name.
    pub(crate) only: Option<String>,
    /// Measures only systems with this text in their name, and the raw ones.
    pub(crate) system: Option<String>,
    /// Size of the large cases in bytes. It is reduced if /dev/shm has less than four times as much
    /// space.
    pub(crate) large_bytes: u64,
    /// Size of the snapshots in bytes, reduced in the same way.
    pub(crate) saved_bytes: u64,
}

/// Name of a system, and a function that measures it for a given time.
pub(crate) type System<'a> = (
    String,
    Box<dyn FnMut(Duration) -> anyhow::Result<Sample> + 'a>,
);

/// A run.
#[derive(Debug)]
pub(crate) struct Bench {
    pub(crate) settings: Settings,
    pub(crate) scratch: Scratch,
    pub(crate) cores: Cores,
    pub(crate) results: Vec<CaseResult>,
    /// Notes on cases that were left out.
    pub(crate) notes: Vec<String>,
    /// Measurements that failed.
    pub(crate) failures: Vec<String>,
    asked_to_stop: Arc<AtomicBool>,
}

impl Bench {
    /// Prepares a run. SIGINT and SIGTERM end it between two measurements.
    pub(crate) fn new(mut settings: Settings) -> anyhow::Result<Bench> {
        let asked_to_stop = Arc::<AtomicBool>::default();
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&asked_to_stop))
                .context("cannot catch signals")?;
        }
        let mut notes = Vec::new();
        let free = free_bytes(Path::new("/dev/shm"))?;
        if settings.large_bytes > free / 4 {
            settings.large_bytes = (free / 4) >> 20 << 20;
            settings.saved_bytes = settings.saved_bytes.min(settings.large_bytes);
            notes.push(format!(
                "/dev/shm has {} MiB free: the large cases use {} MiB",
                free >> 20,
                settings.large_bytes >> 20
            ));
        }
        let (scratch, cores) = (Scratch::create()?, Cores::found()?);
        let (results, failures) = (Vec::new(), Vec::new());
        Ok(Bench {
            settings,
            scratch,
            cores,
            results,
            notes,
            failures,
            asked_to_stop,
        })
    }

    /// Returns an error if the run must stop.
    pub(crate) fn check_asked(&self) -> anyhow::Result<()> {
        if self.asked_to_stop.load(Ordering::Relaxed) {
            bail!("interrupted: everything that was started has been ended");
        }
        Ok(())
    }

    /// Records a failure, so that the run continues. Returns an error only if the run must stop.
    pub(crate) fn note_failure(
        &mut self,
        what: &str,
        measured: anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.check_asked()?;
        if let Err(error) = measured {
            self.failures.push(format!("{what}: {error:#}"));
        }
        Ok(())
    }

    /// Whether a case is selected.
    pub(crate) fn wants(&self, id: &str) -> bool {
        self.settings
            .only
            .as_ref()
            .is_none_or(|only| id.contains(only.as_str()))
    }

    /// Stores a result if its case is selected, because some cases are always measured together.
    pub(crate) fn keep(&mut self, found: CaseResult) {
        if self.wants(&found.id) {
            self.results.push(found);
        }
    }

    /// Whether a system is selected.
    pub(crate) fn wants_system(&self, label: &str) -> bool {
        let asked = self.settings.system.as_ref();
        asked.is_none_or(|system| {
            label.to_lowercase().contains(&system.to_lowercase()) || label.starts_with(raw::NAME)
        })
    }

    /// Measures all systems of a case in turn, round by round. A short first round does not count.
    /// A system that fails is left out and reported.
    pub(crate) fn interleave(
        &mut self,
        id: &str,
        systems: Vec<System<'_>>,
    ) -> anyhow::Result<Vec<Row>> {
        self.interleave_in(id, 1, systems)
    }

    /// Like `interleave`, for round trips of one connection, or shorter steps. A short window has
    /// thousands of them, so each round has five windows.
    pub(crate) fn interleave_trips(
        &mut self,
        id: &str,
        systems: Vec<System<'_>>,
    ) -> anyhow::Result<Vec<Row>> {
        self.interleave_in(id, 5, systems)
    }

    fn interleave_in(
        &mut self,
        id: &str,
        windows: u32,
        systems: Vec<System<'_>>,
    ) -> anyhow::Result<Vec<Row>> {
        eprintln!("{id}");
        let window = self.settings.window / windows;
        let mut measured: Vec<_> = systems
            .into_iter()
            .map(|(name, measure)| (name, measure, Vec::new()))
            .collect();
        for round in 0..=self.settings.rounds * windows as usize {
            let mut failed = Vec::new();
            for (name, measure, samples) in &mut measured {
                self.check_asked()?;
                // Round 0 warms caches, branch predictors and connections.
                match measure(if round == 0 { window / 4 } else { window }) {
                    Ok(sample) if round > 0 => samples.push(sample),
                    Ok(_) => {}
                    Err(error) => {
                        self.failures.push(format!("{id}, {name}: {error:#}"));
                        failed.push(name.clone());
                    }
                }
            }
            measured.retain(|(name, _, _)| !failed.contains(name));
        }
        Ok(measured
            .into_iter()
            .map(|(name, _, samples)| Row::of(name, &samples))
            .collect())
    }

    /// Calls `round` once for each round of the run, without a warm-up.
    pub(crate) fn repeat(
        &mut self,
        id: &str,
        mut round: impl FnMut(&mut Bench) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        eprintln!("{id}");
        for _ in 0..self.settings.rounds {
            self.check_asked()?;
            round(self)?;
        }
        Ok(())
    }
}

/// Free bytes of the file system with `path`.
pub(crate) fn free_bytes(path: &Path) -> anyhow::Result<u64> {
    let stat = rustix::fs::statvfs(path)
        .with_context(|| format!("cannot ask {} for its free bytes", path.display()))?;
    Ok(stat.f_bavail * stat.f_frsize)
}
