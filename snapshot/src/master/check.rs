//! Has the machines that share the master's folder read a snapshot file back, a stripe at a time.
//!
//! A mount can accept writes that never reach the others, and its own cache would hide that. So a
//! stripe is checked by a machine that didn't write it. If that machine doesn't reply, the master
//! reads the stripe itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mcomp_client::snapshot::connect::connect_snapshot_process;
use mcomp_config::Config;
use mcomp_wire::control::{self, SnapshotCheck};
use mcomp_wire::{Kind, Role, Status, limits};

use crate::SnapshotError;
use crate::connect::call_with_progress;
use crate::deadline::Deadline;
use crate::file::{Dir, STRIPE_BYTES, SnapshotFile, SpanBuffers, SpanReader};
use crate::gather::StripeWriters;
use crate::parallel::{BufferBudget, Effort, for_each};

/// We stop adding spans to a request at this size. A single span takes about 16 KiB at most.
const REQUEST_BYTES: usize = limits::MAX_CONTROL / 2;

/// Which spans of a file to check.
#[derive(Clone, Copy)]
pub(super) enum Coverage {
    /// The first and the last chunks of each stripe that a snapshot process has written.
    StripeEnds,
    /// All of those stripes.
    Stripes,
    /// Everything but those stripes.
    Rest,
}

pub(super) struct Checkers<'a> {
    pub(super) config: &'a Config,
    pub(super) dir: &'a Dir,
    pub(super) limit: &'a Deadline<'a>,
    /// The snapshot processes that have just proved that they see our folder.
    pub(super) processes: &'a BTreeSet<u32>,
    pub(super) is_urgent: bool,
}

impl Checkers<'_> {
    /// Checks a part of `file`, of which `writers` have written some stripes.
    pub(super) fn check(
        &self,
        file: &SnapshotFile,
        writers: &StripeWriters,
        coverage: Coverage,
    ) -> Result<(), SnapshotError> {
        // The spans for each process, where `None` is the master itself.
        let mut shares = BTreeMap::<Option<u32>, Vec<Range<u64>>>::new();
        let mut seen_writers = BTreeSet::new();
        let stripe_of = |span: &Range<u64>| span.start - span.start % STRIPE_BYTES;
        let all_spans = file.span_ranges();
        for stripe in all_spans.chunk_by(|one, next| stripe_of(one) == stripe_of(next)) {
            let writer = writers.get(&stripe_of(&stripe[0])).copied();
            let spans = match (coverage, writer) {
                (Coverage::Stripes, Some(_)) | (Coverage::Rest, None) => stripe.to_vec(),
                (Coverage::StripeEnds, Some(_)) => {
                    let last = stripe
                        .iter()
                        .rfind(|span| !file.entries_in(span).is_empty());
                    stripe[..1].iter().chain(last).cloned().collect()
                }
                _ => continue,
            };
            // The other machines might see each other's writes, but in a file that isn't ours.
            if let Some(writer) = writer
                && seen_writers.insert(writer)
            {
                shares.entry(None).or_default().push(stripe[0].clone());
            }
            let writer = writer.unwrap_or(self.config.snapshot().master);
            let checker = self.processes.iter().copied().min_by_key(|id| {
                let is_same_machine = self.host(writer) == self.host(*id);
                let load = shares.get(&Some(*id)).map_or(0, Vec::len);
                (is_same_machine, *id == writer, load)
            });
            shares.entry(checker).or_default().extend(spans);
        }

        // Our own sync of the file might have been slow, which is not the fault of the checkers.
        self.limit.advance();
        let shares = Vec::from_iter(shares);
        for_each(
            &shares,
            Effort::Threads(shares.len()),
            |(checker, spans), (): &mut ()| {
                if let Some(id) = checker {
                    match self.check_at(*id, file, spans) {
                        Ok(()) => return Ok(()),
                        // Our own error would say more, but our cache might hide the damage.
                        Err(error) if error.status() == Status::BadData => {
                            return self.check_here(file, spans).and(Err(error));
                        }
                        Err(error) => {
                            tracing::info!(%error, "the master checks a part of the file itself")
                        }
                    }
                }
                self.check_here(file, spans)
            },
        )
    }

    fn host(&self, id: u32) -> Option<String> {
        Some(self.config.server(id).ok()?.address.host())
    }

    fn check_at(
        &self,
        id: u32,
        file: &SnapshotFile,
        mut spans: &[Range<u64>],
    ) -> Result<(), SnapshotError> {
        let (name, mut connection) = connect_snapshot_process(self.config, id, Role::Node)?;
        while !spans.is_empty() {
            let mut request = SnapshotCheck {
                name: name_of(file),
                cut: file.meta().cut,
                is_urgent: self.is_urgent,
                spans: Vec::new(),
            };
            let mut request_bytes = 0;
            while request_bytes < REQUEST_BYTES
                && let Some(range) = spans.split_off_first()
            {
                let span = file.span(range);
                request_bytes += control::encode(&span).len();
                request.spans.push(span);
            }
            let kind = Kind::SnapshotCheck;
            call_with_progress(
                self.config,
                &name,
                &mut connection,
                kind,
                &request,
                |bytes| {
                    if bytes > 0 {
                        self.limit.advance();
                    }
                    self.limit.check_mounts()?;
                    self.limit.check()
                },
            )?;
        }
        Ok(())
    }

    fn check_here(&self, file: &SnapshotFile, spans: &[Range<u64>]) -> Result<(), SnapshotError> {
        let reader = SpanReader::open(self.dir, &name_of(file), file.meta().cut)?;
        let threads = BufferBudget::measure(self.config, self.is_urgent).threads();
        let effort = Effort::for_snapshot(self.is_urgent, file.file_bytes(), threads);
        for_each(spans, effort, |range, buffers: &mut SpanBuffers| {
            reader.check(&file.span(range), buffers)?;
            self.limit.advance();
            self.limit.check()
        })
    }
}

fn name_of(file: &SnapshotFile) -> String {
    let name = file.path().file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}
