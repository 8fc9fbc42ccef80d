//! Executes a call's requests on one or several servers concurrently, using only the calling
//! thread.
//!
//! Each server gets its own [`Pipeline`], which handles broken connections. A pipeline also limits
//! the requests in flight, so memory use is bounded however much data the call transfers.

use std::time::{Duration, Instant};

use mcomp_net::{Connection, TransferDeadline};

use crate::Error;
use crate::transport::outage::SharedTimeout;
use crate::transport::pipeline::{Pipeline, checked_body};
use crate::transport::pool::{Pool, PooledConnection};
use crate::transport::request::{OutgoingRequest, ReplySink};

/// If one reply from each server takes longer than this in total, we assume that the link is slow.
/// If no reply moves for this long, we assume that the link isn't what we are waiting for.
const SLOW_ROUND: Duration = Duration::from_secs(1);

/// What happens to a call's other pipelines when the pipeline to one server fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnFailure {
    /// The other pipelines start no new requests, because the whole call has failed.
    StopAll,
    /// The other pipelines keep going, because their requests are independent.
    Continue,
}

/// Drives all pipelines until each has finished or failed.
///
/// We send to all servers before we wait for any of them, so that they work in parallel. We then
/// receive one reply from each server in turn, and send more as space becomes free.
///
/// On a slow link, a server could wait so long for its turn that it disconnects us. There we
/// receive from all servers at once, and take the replies as they become complete.
pub(crate) fn run_pipelines<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
    pipelines: &mut [Pipeline<'_, 'a, W>],
    on_failure: OnFailure,
    sink: &mut impl ReplySink,
) {
    let _timeout = SharedTimeout::begin();
    let mut is_link_slow = false;
    while pipelines.iter().any(Pipeline::is_open) {
        let mut must_stop = false;
        for pipeline in pipelines.iter_mut() {
            // If several servers are frozen, sending to each would block for a whole timeout.
            if must_stop {
                pipeline.stop();
            }
            pipeline.send_turn();
            must_stop |= on_failure == OnFailure::StopAll && pipeline.failure().is_some();
        }
        if pipelines.iter().all(Pipeline::has_sent_all) {
            sink.note_all_sent();
        }
        // A snapshot can take minutes, and no other server would wait that long for us to read its
        // replies. So we finish with the others first.
        let has_other_work = pipelines
            .iter()
            .any(|pipeline| pipeline.is_open() && !pipeline.awaits_snapshot());
        if is_link_slow {
            is_link_slow = await_any_reply(pipelines);
        }
        let began = (pipelines.len() > 1).then(Instant::now);
        for (index, pipeline) in pipelines.iter_mut().enumerate() {
            if has_other_work && pipeline.awaits_snapshot() {
                continue;
            }
            if is_link_slow
                && let Some(socket) = pipeline.awaited_socket()
                && !socket.has_frame()
            {
                continue;
            }
            if pipeline.should_receive() {
                pipeline.receive_one(index, sink);
                is_link_slow |= began.is_some_and(|began| began.elapsed() > SLOW_ROUND);
            }
        }
        if on_failure == OnFailure::StopAll
            && pipelines
                .iter()
                .any(|pipeline| pipeline.failure().is_some())
        {
            for pipeline in pipelines.iter_mut() {
                pipeline.stop();
            }
        }
    }
    for (index, pipeline) in pipelines.iter().enumerate() {
        if pipeline.has_repeated() {
            sink.note_repetition(index);
        }
    }
}

/// Receives from all servers until some pipeline can go on. Returns false if no reply is moving,
/// so that the caller must let each pipeline wait for its own, and handle the timeout.
#[cold]
fn await_any_reply<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
    pipelines: &mut [Pipeline<'_, 'a, W>],
) -> bool {
    let mut sockets = Vec::new();
    for pipeline in pipelines {
        if !pipeline.is_open() || pipeline.awaits_snapshot() {
            continue;
        }
        if !pipeline.must_wait() {
            return true;
        }
        let Some(socket) = pipeline.awaited_socket() else {
            return true;
        };
        sockets.push(socket);
    }
    Connection::await_any_frame(&mut sockets, SLOW_ROUND)
}

/// Combines the results of a call's pipelines. The call fails if any pipeline failed, and its
/// outcome is then unknown if any pipeline might have modified memory.
pub(crate) fn combined_result<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
    pipelines: &[Pipeline<'_, 'a, W>],
) -> Result<(), Error> {
    let failed = pipelines
        .iter()
        .filter(|pipeline| pipeline.failure().is_some());
    // Prefer the error of a pipeline that might have modified memory, because it explains why the
    // outcome is unknown.
    let Some(pipeline) = failed.max_by_key(|pipeline| pipeline.may_have_changed_memory()) else {
        return Ok(());
    };
    let failure = pipeline
        .failure()
        .cloned()
        .expect("only failed ones are left");
    let may_be_done = pipelines.iter().any(Pipeline::may_have_changed_memory);
    Err(if may_be_done {
        pipeline.pool().label().partly_done(failure)
    } else {
        failure
    })
}

/// Checks that a reply's body has the expected length, and passes it to `sink`.
pub(crate) fn deliver(
    pool: &Pool,
    request: &OutgoingRequest<'_>,
    body: &[u8],
    sink: &mut impl ReplySink,
) -> Result<(), Error> {
    checked_body(pool, request, body).and_then(|body| sink.deliver(0, request.tag, body))
}

/// Sends a single request and passes its reply to `sink`. This is the fast path for small calls,
/// which avoids setting up a pipeline.
///
/// If the request fails, we fall back to a pipeline, which waits, reconnects and resends.
pub(crate) fn run_single(
    mut connection: PooledConnection<'_>,
    request: OutgoingRequest<'_>,
    sink: &mut impl ReplySink,
) -> Result<(), Error> {
    let pool = connection.pool();
    let id = connection.next_id();
    let sent = connection
        .set_socket_timeout(pool.timeout())
        .and_then(|()| connection.send(id, &request))
        .and_then(|()| connection.flush());
    let is_sent = sent.is_ok();
    let received = sent.and_then(|()| {
        connection.receive_into(id, &request, TransferDeadline::after(pool.timeout()), sink)
    });
    match received {
        Ok(None) => Ok(()),
        Ok(Some(received)) => {
            let Err(error) = deliver(pool, &request, connection.body(&received), sink) else {
                return Ok(());
            };
            connection.mark_broken();
            if request.modifies {
                Err(pool.label().unknown(error.to_string()))
            } else {
                Err(error)
            }
        }
        Err(error) => {
            let mut pipelines = [Pipeline::resuming(
                connection,
                std::iter::empty(),
                (id, request),
                is_sent,
                error,
                sink,
            )];
            run_pipelines(&mut pipelines, OnFailure::StopAll, sink);
            combined_result(&pipelines)
        }
    }
}
