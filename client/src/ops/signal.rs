//! Writes that add 1 to a counter when they are complete, as the put-with-signal of OpenSHMEM does.
//!
//! The write and the addition are one batch that stops at its first failure, if one server without
//! replicas has both and one frame holds them. The frame has the generation of the counter, so a
//! counter that has ended prevents the write. In all other cases the addition is sent after the
//! reply to the write.

use mcomp_wire::{
    AtomicOp, BatchItems, Generation, Kind, Request, Status, emit_item, emit_item_generation,
    emit_reply_item, limits, set_batch_stops,
};

use crate::error::ServerLabel;
use crate::ops::plan::Frame;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// A counter that a write increments: a word of 8 aligned bytes.
#[derive(Clone, Copy, Debug)]
pub struct Signal<'a> {
    /// The handle or the cluster in which `addr` is counted.
    pub counters: &'a Cluster,
    /// Address of the word.
    pub addr: u64,
}

/// Bytes of a batch beside its data and its ranges: the prefix of the frame, the headers of two
/// items, and the addition.
const MAX_FRAMING: usize = 256;
const _: () =
    assert!(limits::MAX_PAYLOAD + limits::MAX_RANGES * 16 + MAX_FRAMING <= limits::MAX_BODY);

impl Cluster {
    /// Writes `data` to `addr`, and then adds 1 to a counter. A program that sees the new count
    /// also sees all of `data`.
    ///
    /// The call takes one round trip if one server without replicas has the bytes and the counter,
    /// and `data` has at most 1 MiB. Otherwise it takes two. Empty data only adds.
    ///
    /// ```no_run
    /// # use mcomp_client::{Cluster, Error, Signal};
    /// # fn f(grid: &Cluster, counters: &Cluster) -> Result<(), Error> {
    /// // One program:
    /// grid.write_and_signal(0, b"a border", Signal { counters, addr: 0 })?;
    /// // Another program:
    /// counters.wait_at_least(0, 1, std::time::Duration::MAX)?;
    /// let border = grid.read_vec(0, 8)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The counter never grows after an incomplete write. If only the addition fails, the error is
    /// [`Error::Unknown`].
    pub fn write_and_signal(
        &self,
        addr: u64,
        data: &[u8],
        signal: Signal<'_>,
    ) -> Result<(), Error> {
        self.signal_after(&[addr], data.len(), data, signal, |cluster| {
            cluster.write_at(addr, data)
        })
    }

    /// Like [`Cluster::write_and_signal`], with the arguments of [`Cluster::scatter`]. One round
    /// trip takes up to 4096 runs.
    pub fn scatter_and_signal(
        &self,
        offsets: &[u64],
        len: usize,
        data: &[u8],
        signal: Signal<'_>,
    ) -> Result<(), Error> {
        self.signal_after(offsets, len, data, signal, |cluster| {
            cluster.scatter(offsets, len, data)
        })
    }

    /// `data` has a run of `len` bytes for each offset, and `write` writes them.
    fn signal_after(
        &self,
        offsets: &[u64],
        len: usize,
        data: &[u8],
        signal: Signal<'_>,
        write: impl FnOnce(&Cluster) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let cluster = self.pin_epoch()?;
        let counters = signal.counters.pin_epoch()?;
        cluster.check_mutable()?;
        counters.check_mutable()?;
        let counter = counters.locate_atomic(signal.addr, 8)?;
        let label = counters.pool(counter.server).label();
        if cluster.shares_frames_with(&counters)
            && let [(server, frames)] = &cluster.plan_runs(offsets, len, data.len())?.shares()[..]
            && let [frame] = &frames[..]
            && *server == counter.server
        {
            let batch = encode_batch(frame, data, cluster.generation(), counter.addr);
            let request = OutgoingRequest::from_bytes(0, Kind::Batch, batch, 0, true);
            return counters.call(counter.server, request, |body| result_of_batch(body, label))?;
        }
        write(&cluster)?;
        match counters.fetch_add(signal.addr, 1) {
            Ok(_) => Ok(()),
            Err(error) if data.is_empty() => Err(error),
            Err(error) => Err(label.partly_done(error)),
        }
    }

    /// Whether one batch can have ordered requests of both handles.
    fn shares_frames_with(&self, other: &Cluster) -> bool {
        self.replicas() == 1
            && self.fence() == other.fence()
            && self.check_same_client(other).is_ok()
    }
}

/// The body of a batch that writes `data` to the ranges of a frame, and then increments the word at
/// `counter`.
fn encode_batch(
    frame: &Frame<'_>,
    data: &[u8],
    generation: Option<Generation>,
    counter: u64,
) -> Vec<u8> {
    let ranges = frame.encode_ranges();
    let mut batch = Vec::with_capacity(ranges.len() + data.len() + MAX_FRAMING);
    emit_reply_item(Kind::WriteV, &mut batch, |out| {
        out.extend_from_slice(&ranges);
        frame.append_data(&[(0, data)], out);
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

/// Decodes the reply to [`encode_batch`]. The outer error is that of a malformed reply.
fn result_of_batch(body: &[u8], label: &ServerLabel) -> Result<Result<(), Error>, Error> {
    let replies =
        BatchItems::parse_reply(body).map_err(|error| label.protocol(error.to_string()))?;
    let mut results = replies
        .items()
        .map(|reply| match Status::from_wire(reply.status) {
            Status::Ok => Ok(()),
            status => Err(label.rejected(status, limits::sentence(reply.body))),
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
