//! The header words that say whether writes are paused for the snapshot that ends the cluster. They
//! are in the segment so that a restarted server goes on pausing them. The server has the rules.

use std::time::Duration;

use crate::file::identity::unix_ms;
use crate::segment::Segment;
use crate::sync::atomic::Ordering::SeqCst;

impl Segment {
    /// Whether clients must not write, because the cluster is saving its last snapshot.
    ///
    /// As with [`Segment::is_closed`], a thread registers its operation as in progress before it
    /// calls this. So either the thread that begins the pause waits for it, or it sees the pause.
    #[inline]
    pub fn is_in_final_pause(&self) -> bool {
        self.map.header().final_pause.load(SeqCst) % 2 == 1
    }

    /// Begins a pause, unless there is one. Returns a number that no other pause of this segment
    /// has.
    pub fn begin_final_pause(&self) -> u64 {
        self.map.header().final_pause.fetch_or(1, SeqCst) | 1
    }

    /// Records for how long the pause waits for another server's host, in place of an earlier time.
    pub fn await_other_host(&self, time: Duration) {
        let until = unix_ms().saturating_add(time.as_millis() as u64);
        self.map.header().final_pause_until.store(until, SeqCst);
    }

    /// Whether the time of [`Segment::await_other_host`] is still running.
    pub fn awaits_other_host(&self) -> bool {
        self.map.header().final_pause_until.load(SeqCst) > unix_ms()
    }

    /// Ends the pause, if there is one.
    pub fn end_final_pause(&self) {
        self.map.header().final_pause_until.store(0, SeqCst);
        let round_up = |word: u64| word.wrapping_add(word % 2);
        let word = &self.map.header().final_pause;
        word.update(SeqCst, SeqCst, round_up);
    }
}
