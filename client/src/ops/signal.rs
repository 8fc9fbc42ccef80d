//! Writes that increment a counter once they are complete, like OpenSHMEM's put-with-signal. The
//! counter is never incremented after an incomplete write.
//!
//! If the data fits into one frame and lies on the same unreplicated server as the counter, we send
//! the write and the increment as one batch that stops at its first failure. That frame carries the
//! generation of the counter's allocation, so if the counter has been freed, the write isn't
//! executed either. In all other cases, we wait for the write's reply before we send the increment.

use mcomp_wire::{
    AtomicOp, BatchItems, Generation, Kind, Pattern, Request, Source, Status, emit_item,
    emit_item_generation, emit_reply_item, limits, set_batch_stops,
};

use crate::error::ServerLabel;
use crate::ops::list::{Action, List};
use crate::ops::plan::Frame;
use crate::ops::resumable::Progress;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// The location of the counter that [`Cluster::write_and_signal`] increments after its write.
#[derive(Clone, Copy, Debug)]
pub struct Signal<'a> {
    /// The allocation handle, or the whole cluster, that `addr` is relative to.
    pub counters: &'a Cluster,
    /// The address of the counter, a `u64`. It must be a multiple of 8.
    pub addr: u64,
}

impl Cluster {
    /// Writes `data` to `addr`, and then adds 1 to a counter. A program that sees the new count
    /// also sees all of `data`.
    ///
    /// The call needs one round trip if the destination and the counter lie on the same server and
    /// use the same fencing token (if any), the memory isn't replicated, and `data` is at most
    /// 1 MiB long. Otherwise, it needs two. If `data` is empty, the call just increments the
    /// counter.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "borders", &ArraySpec::new(&[4096]))?;
    /// # let grid = array.handle();
    /// # let array = Array::<u8>::create(&cluster, "signals", &ArraySpec::new(&[4096]))?;
    /// # let counters = array.handle();
    /// # use mcomp_client::Signal;
    /// // One program:
    /// grid.write_and_signal(0, b"a border", Signal { counters, addr: 0 })?;
    /// // Another program:
    /// counters.wait_at_least(0, 1, std::time::Duration::MAX)?;
    /// assert_eq!(grid.read_vec(0, 8)?, b"a border");
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// If the write fails, the counter is not incremented. If the write succeeds but the increment
    /// fails, the call returns [`Error::Unknown`].
    pub fn write_and_signal(
        &self,
        addr: u64,
        data: &[u8],
        signal: Signal<'_>,
    ) -> Result<(), Error> {
        let len = data.len() as u64;
        self.signal_after(
            List::of_ranges(Action::Write(data.into()), &[addr], len),
            signal,
            |cluster| cluster.write_at(addr, data),
        )
    }

    /// Like [`Cluster::write_and_signal`], but writes as [`Cluster::write_strided`] does. A single
    /// round trip can carry up to 1 MiB and 4,096 starts, and touch up to 16,384 blocks.
    pub fn write_strided_and_signal(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        data: Source<'_>,
        signal: Signal<'_>,
    ) -> Result<(), Error> {
        self.signal_after(
            List::new(Action::Write(data), starts, pattern),
            signal,
            |cluster| cluster.write_strided(starts, pattern, data),
        )
    }

    /// Executes the write that `list` describes, and then increments the signal's
    /// counter. We send both in one batch if possible. Otherwise, we call `write` to write the
    /// data, and send the increment afterwards.
    fn signal_after(
        &self,
        list: List<'_>,
        signal: Signal<'_>,
        write: impl FnOnce(&Cluster) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let len = list.action.source().map_or(0, Source::len);
        let cluster = self.pin_epoch()?;
        let counters = signal.counters.pin_epoch()?;
        cluster.check_mutable()?;
        counters.check_mutable()?;
        let counter = counters.locate_atomic(signal.addr, 8)?;
        let label = counters.pool(counter.server).label();
        list.check(&cluster, len)?;
        if cluster.shares_frames_with(&counters)
            && list.piece_count() == 1
            && let plan = cluster.plan_piece(&list, list.piece(0), &mut Progress::default())?
            && let [(server, frames)] = &plan.shares()[..]
            && let [frame] = &frames[..]
            && *server == counter.server
        {
            let batch = encode_batch(frame, cluster.generation(), counter.addr);
            let request = OutgoingRequest::from_bytes(0, Kind::Batch, batch, 0, true);
            return counters.call(counter.server, request, |body| result_of_batch(body, label))?;
        }
        write(&cluster)?;
        match counters.fetch_add(signal.addr, 1) {
            Ok(_) => Ok(()),
            Err(error) if len == 0 => Err(error),
            Err(error) => Err(label.partly_done(error)),
        }
    }

    /// Whether requests for `self` and `other` can share one batch frame and be executed in order.
    /// A frame carries only one fencing token, and replicated memory doesn't order changes to
    /// different blocks.
    fn shares_frames_with(&self, other: &Cluster) -> bool {
        self.replicas() == 1
            && self.fence() == other.fence()
            && self.check_same_client(other).is_ok()
    }
}

/// Encodes a batch that executes the write in `frame`, and then increments the `u64` at
/// the address `counter`. The server skips the increment if the write fails.
fn encode_batch(frame: &Frame<'_>, generation: Option<Generation>, counter: u64) -> Vec<u8> {
    let mut batch = Vec::new();
    emit_reply_item(Kind::WriteV, &mut batch, |out| {
        out.extend_from_slice(&frame.body());
        Status::Ok
    });
    if let Some(generation) = generation {
        emit_item_generation(generation, 0, &mut batch);
    }
    emit_item(
        &Request::Atomic {
            addr: counter,
            op: AtomicOp::Add,
            operand: 1,
            expected: 0,
        },
        &mut batch,
    );
    set_batch_stops(&mut batch);
    batch
}

/// Decodes the reply to a batch from [`encode_batch`]. The outer error means that the reply is
/// malformed, and the inner one that the server rejected the write or the increment.
fn result_of_batch(body: &[u8], label: &ServerLabel) -> Result<Result<(), Error>, Error> {
    let replies =
        BatchItems::parse_reply(body).map_err(|error| label.protocol(error.to_string()))?;
    let mut results = replies
        .items()
        .map(|reply| match Status::from_wire(reply.status) {
            // RESULT_LOST means that the increment was executed before the server restarted. We
            // don't need its result.
            Status::Ok | Status::ResultLost => Ok(()),
            status => Err(label.rejected(status, limits::decode_message(reply.body))),
        });
    match (results.next(), results.next(), results.next()) {
        (Some(Err(error)), None, None) => Ok(Err(error)),
        (Some(Ok(())), Some(added), None) => Ok(added.map_err(|error| label.partly_done(error))),
        _ => Err(label.protocol(format!(
            "{} replies do not match a write and its signal",
            replies.len()
        ))),
    }
}
