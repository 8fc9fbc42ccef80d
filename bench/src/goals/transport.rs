//! Targets for the cost of TLS, with and without encryption after the handshake.
//!
//! The limits against a raw socket apply to the transport alone. We therefore subtract the time
//! that mcomp needs with any transport, such as for locking blocks or starting a thread. That is
//! its time without a secret, minus the time of the raw socket.

use super::Found;
use crate::peer::{NO_SECRET_NAME, PLAINTEXT_NAME, REDIS_TLS_NAME};
use crate::result::CaseResult;
use crate::target::{Check, Limit, Target};
use crate::{mcomp, raw};

impl Found<'_> {
    pub(super) fn transport(&self) -> Vec<Target> {
        vec![
            self.over_raw("encrypted, 64 B", mcomp::NAME, "64B", 1.45),
            self.over_raw("encrypted, 4 KiB", mcomp::NAME, "4KiB", 1.65),
            self.encrypted_bulk(),
            self.over_raw("plaintext, 64 B", PLAINTEXT_NAME, "64B", 1.1),
            self.over_raw("plaintext, 1 MiB", PLAINTEXT_NAME, "1MiB", 1.3),
            self.new_connection(),
            self.level_with(
                "encrypted: at least level with Redis with TLS",
                mcomp::NAME,
                REDIS_TLS_NAME,
            ),
            self.level_with(
                "plaintext: at least level with plain Redis",
                PLAINTEXT_NAME,
                "Redis",
            ),
        ]
    }

    /// Returns the read and the write of one size, such as `64B`.
    fn trips_of(&self, size: &str) -> impl Iterator<Item = &CaseResult> {
        let suffix = format!("-{size}");
        self.cases("trip/")
            .filter(move |case| case.id.ends_with(&suffix))
    }

    fn over_raw(&self, what: &str, name: &str, size: &str, limit: f64) -> Target {
        let checks = self.trips_of(size).filter_map(|case| {
            Some(Check {
                what: case.title.clone(),
                found: transport_us(case, name, raw::NAME)? / tcp_us(case, raw::NAME)?,
                limit: Limit::AtMost(limit),
            })
        });
        Target {
            goal: format!("transport alone, {what}: at most {limit} x raw"),
            checks: checks.collect(),
        }
    }

    fn encrypted_bulk(&self) -> Target {
        let checks = self.trips_of("1MiB").filter_map(|case| {
            let cipher_us = case.row(raw::CIPHER_NAME)?.median;
            let rest_us = transport_us(case, mcomp::NAME, raw::NAME)? - 2.0 * cipher_us;
            Some(Check {
                what: format!("{} minus 2 x cipher, over raw", case.title),
                found: rest_us / tcp_us(case, raw::NAME)?,
                limit: Limit::AtMost(4.0),
            })
        });
        Target {
            goal: "transport alone, encrypted, 1 MiB: at most 4 x raw + 2 x cipher".to_owned(),
            checks: checks.collect(),
        }
    }

    /// The baseline is the raw server with an event loop. The other raw server starts a thread and
    /// allocates a large buffer for each connection, which would make the limit too lenient.
    fn new_connection(&self) -> Target {
        let checks = self.cases("connect/").filter_map(|case| {
            Some(Check {
                what: case.title.clone(),
                found: transport_us(case, mcomp::NAME, raw::LOOPS_NAME)?
                    / tcp_us(case, raw::LOOPS_NAME)?,
                limit: Limit::AtMost(13.0),
            })
        });
        Target {
            goal: "transport alone, new connection: at most 13 x raw".to_owned(),
            checks: checks.collect(),
        }
    }

    /// Compares whole round trips, without subtracting anything.
    fn level_with(&self, goal: &str, name: &str, peer: &str) -> Target {
        let ours = format!("{name} TCP");
        let theirs = format!("{peer} TCP");
        let checks = ["64B", "4KiB", "1MiB"]
            .into_iter()
            .flat_map(|size| self.trips_of(size))
            .filter_map(|case| self.ratio(case, &ours, &theirs, Limit::AtMost(1.0)));
        Target {
            goal: goal.to_owned(),
            checks: checks.collect(),
        }
    }
}

/// Returns the median time of the system `name` over TCP.
fn tcp_us(case: &CaseResult, name: &str) -> Option<f64> {
    Some(case.row(&format!("{name} TCP"))?.median)
}

/// Returns the median time of the system `name`, minus the work that mcomp adds to the raw server
/// `raw_name` even without a secret.
fn transport_us(case: &CaseResult, name: &str, raw_name: &str) -> Option<f64> {
    let own_work_us = tcp_us(case, NO_SECRET_NAME)? - tcp_us(case, raw_name)?;
    Some(tcp_us(case, name)? - own_work_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Group;
    use crate::measure::Sample;
    use crate::placement::Placement;
    use crate::result::{Row, Unit};

    #[test]
    fn bulk_target_excludes_own_work_and_two_cipher_passes() {
        let medians = [
            ("raw TCP", 100.0),
            ("mcomp, no secret, TCP", 130.0),
            (raw::CIPHER_NAME, 200.0),
            ("mcomp TCP", 780.0),
        ];
        let rows = medians.map(|(system, value)| {
            let sample = Sample {
                value,
                ..Sample::default()
            };
            Row::of(system.to_owned(), &[sample])
        });
        let results = [CaseResult {
            group: Group::Trip,
            id: "trip/get-1MiB".to_owned(),
            title: String::new(),
            placement: Placement::SameCore,
            unit: Unit::Microseconds,
            rows: rows.into(),
        }];
        let target = Found { results: &results }.encrypted_bulk();
        assert_eq!(target.checks[0].found, 3.5);
    }
}
