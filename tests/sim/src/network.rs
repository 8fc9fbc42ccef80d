//! One-way links between servers. Messages of a connection keep their order, and none arrives after
//! its end.

use fastrand::Rng;
use mcomp_consensus::RaftPeer;

/// Faults of a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weather {
    /// Messages are lost without an error.
    pub(crate) cut: bool,
    /// Minimum and maximum delay of a message in milliseconds.
    pub(crate) delay_ms: (u64, u64),
    /// One of so many messages breaks the connection; 0 for none.
    pub(crate) breaks: u32,
}

impl Weather {
    pub(crate) const FAIR: Weather = Weather {
        cut: false,
        delay_ms: (0, 2),
        breaks: 0,
    };
}

/// Link from one server to another.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) weather: Weather,
    /// Number of the connection. Messages of earlier ones are dropped.
    pub(crate) connection: u64,
    /// Sender and receiver as they were named when the connection was opened; `None` without a
    /// connection.
    pub(crate) ends: Option<(RaftPeer, RaftPeer)>,
    /// Run of the receiver that has accepted the connection.
    pub(crate) life: u64,
    /// Arrival of the last message of this connection. Later messages arrive after it.
    last_ms: u64,
}

impl Link {
    pub(crate) fn new() -> Link {
        Link {
            weather: Weather::FAIR,
            connection: 0,
            ends: None,
            life: 0,
            last_ms: 0,
        }
    }

    /// Returns the arrival time of a message, or `None` if the connection breaks.
    pub(crate) fn send(&mut self, now_ms: u64, rng: &mut Rng) -> Option<u64> {
        if self.weather.breaks > 0 && rng.u32(..self.weather.breaks) == 0 {
            self.connection += 1;
            self.last_ms = 0;
            return None;
        }
        let (min, max) = self.weather.delay_ms;
        self.last_ms = self.last_ms.max(now_ms + rng.u64(min..=max));
        Some(self.last_ms)
    }
}
