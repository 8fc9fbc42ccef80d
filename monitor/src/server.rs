//! Tracks one server across polls. Its replies contain cumulative counters, so we derive the
//! request rates and the write heat map from the difference between consecutive replies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mcomp_client::Error;
use mcomp_client::admin::{Activity, ServerState, ServerStatus};
use mcomp_wire::ProblemKind;

use crate::history::Rates;
use crate::process::{NoStatus, ProcessStatus};

/// A server's reply is considered stale once it is older than this.
const MAX_AGE: Duration = Duration::from_secs(2);
/// The factor by which the values in the write heat map decay per second.
const COOLING: f64 = 0.7;

#[derive(Debug)]
pub(crate) struct WatchedServer {
    pub(crate) process: ProcessStatus<ServerStatus>,
    pub(crate) rates: Rates,
    /// A heat map of recent writes for each address range that this server stores a replica of,
    /// keyed by the ID of the server that the range is assigned to. There is one byte per slice of
    /// the range, from 0 (no writes) to 255 (thousands per second).
    pub(crate) heat: BTreeMap<u32, Vec<u8>>,
    pub(crate) slices: usize,
    /// How many addresses the slices cover, according to the last reply that we ever got.
    pub(crate) span_bytes: Option<u64>,
    /// The cluster ID that the server reported in its last reply.
    pub(crate) cluster_id: Option<u64>,
    /// The reply to the most recent poll, or `None` if that poll failed.
    reply: Option<Activity>,
    polled: Option<Instant>,
}

impl WatchedServer {
    pub(crate) fn new(id: u32, address: String, slices: u32) -> WatchedServer {
        let status = Err(NoStatus::not_yet(&format!("server {id}")));
        let process = ProcessStatus {
            id,
            address,
            status,
        };
        let slices = slices as usize;
        WatchedServer {
            process,
            rates: Rates::default(),
            heat: BTreeMap::new(),
            slices,
            span_bytes: None,
            cluster_id: None,
            reply: None,
            polled: None,
        }
    }

    /// Records the result of a poll, and updates the rates and the heat map. `slices` is the heat
    /// map resolution that the poll asked for.
    pub(crate) fn update(&mut self, address: String, slices: u32, reply: Result<Activity, Error>) {
        if self.slices != slices as usize {
            // The heat map's resolution has changed, so the write counts in the previous reply
            // aren't comparable with the new ones.
            self.slices = slices as usize;
            self.reply = None;
        }
        if let Ok(Activity { status, .. }) = &reply
            && self.span_bytes != Some(status.span_bytes())
        {
            // The same holds if the slices now cover other addresses.
            self.span_bytes = Some(status.span_bytes());
            self.reply = None;
        }
        let seconds = self
            .polled
            .replace(Instant::now())
            .map_or(0.0, |at| at.elapsed().as_secs_f64());
        self.process.address = address;
        self.process.status = match &reply {
            Ok(activity) => Ok(activity.status.clone()),
            Err(error) => Err(error.clone().into()),
        };
        match (self.reply.take(), &reply) {
            (Some(before), Ok(now)) if before.status.incarnation == now.status.incarnation => {
                self.rates = rates(&before, now, seconds);
                self.add_heat(&before, now, seconds);
            }
            _ => {
                self.rates = Rates::default();
                self.heat.clear();
            }
        }
        self.reply = reply.ok();
    }

    fn add_heat(&mut self, before: &Activity, now: &Activity, seconds: f64) {
        let left = COOLING.powf(seconds);
        self.heat.retain(|home, _| now.changes.contains_key(home));
        for ((home, now), before) in now.changes.iter().zip(before.changes.values()) {
            let slices = self
                .heat
                .entry(*home)
                .or_insert_with(|| vec![0; self.slices]);
            for ((heat, now), before) in slices.iter_mut().zip(now).zip(before) {
                // Use a logarithmic scale with a high floor, so that even a single write is
                // visible.
                let fresh = match now.wrapping_sub(*before) {
                    0 => 0.0,
                    writes => 100.0 + 13.0 * (f64::from(writes) / seconds).log2(),
                };
                *heat = fresh.max(f64::from(*heat) * left) as u8;
            }
        }
    }

    /// Whether the first poll of this server has yet to complete.
    pub(crate) fn is_new(&self) -> bool {
        self.polled.is_none()
    }

    /// Whether we should wait for a fresh poll before showing this server, because it has never
    /// been polled or its last reply is too old. A failed poll doesn't go stale.
    pub(crate) fn is_stale(&self) -> bool {
        self.polled
            .is_none_or(|at| self.reply.is_some() && at.elapsed() > MAX_AGE)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| reply.is_leader)
    }

    pub(crate) fn applied(&self) -> Option<u64> {
        self.reply.as_ref().map(|reply| reply.applied)
    }

    pub(crate) fn problem_kinds(&self) -> Vec<ProblemKind> {
        self.process
            .status
            .iter()
            .flat_map(|status| &status.problems)
            .map(|problem| problem.kind)
            .collect()
    }

    /// Returns the server's state for display. It is more specific than in `mcomp status`: for
    /// example, "down" or "no reply" instead of `unreachable`.
    pub(crate) fn state(&self) -> String {
        match &self.process.status {
            Ok(status) if self.is_rebuilding() => status.state.to_string(),
            _ => self.state_name().to_owned(),
        }
    }

    /// Whether the server is serving, with a metadata leader.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(&self.process.status, Ok(status) if status.state == ServerState::Serving)
            && !self.problem_kinds().contains(&ProblemKind::NoLeader)
    }

    /// Like `state`, but without the percentage of a rebuild, so that mere progress doesn't count
    /// as a state change.
    pub(crate) fn state_name(&self) -> &str {
        match &self.process.status {
            Ok(status) if status.state != ServerState::Serving => status.state.name(),
            Ok(_) if self.problem_kinds().contains(&ProblemKind::NoLeader) => "no leader",
            Ok(status) => status.state.name(),
            Err(NoStatus {
                kind: "unavailable",
                ..
            }) => "down",
            Err(NoStatus {
                kind: "timeout", ..
            }) => "no reply",
            Err(NoStatus { kind, .. }) => kind,
        }
    }

    pub(crate) fn is_rebuilding(&self) -> bool {
        let status = self.process.status.as_ref();
        status.is_ok_and(|status| matches!(status.state, ServerState::Rebuilding { .. }))
    }
}

fn rates(before: &Activity, now: &Activity, seconds: f64) -> Rates {
    let rate = |count: fn(&ServerStatus) -> u64| {
        (count(&now.status).saturating_sub(count(&before.status)) as f64 / seconds).round() as u64
    };
    let durations = now
        .durations
        .iter()
        .zip(&before.durations)
        .map(|(now, before)| now.saturating_sub(*before));
    Rates {
        written: rate(|status| status.counters.bytes.written),
        read: rate(|status| status.counters.bytes.read),
        requests: rate(|status| {
            status
                .counters
                .ops
                .values()
                .copied()
                .fold(0, u64::saturating_add)
        }),
        p99_us: p99_us(&durations.collect::<Vec<_>>()),
    }
}

/// Estimates the 99th percentile of a latency histogram, in which bucket `i` counts requests that
/// took up to 2^i µs. Returns the upper bound of that percentile's bucket, or 0 if the histogram is
/// empty.
fn p99_us(buckets: &[u64]) -> u64 {
    let total = buckets.iter().copied().fold(0, u64::saturating_add);
    let mut slower = 0u64;
    for (bucket, count) in buckets.iter().enumerate().rev() {
        slower = slower.saturating_add(*count);
        if slower > total / 100 {
            return 2u64.saturating_pow(bucket as u32);
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentile_leaves_out_the_slowest_hundredth() {
        assert_eq!(
            [[0, 0, 0], [0, 99, 1], [0, 98, 2], [1, 0, 0]].map(|buckets| p99_us(&buckets)),
            [0, 2, 4, 1]
        );
    }

    #[test]
    fn only_changes_within_one_incarnation_are_writes() {
        let mut server = WatchedServer::new(0, String::new(), 2);
        let mut is_hot = |incarnation, changes: [u32; 2]| {
            let status = ServerStatus {
                incarnation,
                ..ServerStatus::default()
            };
            let reply = Activity {
                status,
                changes: [(0, changes.into())].into(),
                ..Activity::default()
            };
            server.update(String::new(), 2, Ok(reply));
            [0, 1].map(|slice| server.heat.get(&0).is_some_and(|heat| heat[slice] > 0))
        };
        assert_eq!(is_hot(1, [7, u32::MAX]), [false, false]);
        assert_eq!(is_hot(1, [7, 3]), [false, true]);
        assert_eq!(is_hot(2, [0, 0]), [false, false]);
    }
}
