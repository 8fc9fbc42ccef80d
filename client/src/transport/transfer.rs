//! Calls to one or several servers at once, driven by the calling thread.
//!
//! Memory is bounded by the send windows, however long a call is. Leaves out broken connections:
//! each [`Pipeline`] handles its own.

use std::time::Instant;

use mcomp_net::CallError;
use mcomp_wire::Status;

use crate::Error;
use crate::transport::pipeline::{Pipeline, checked_body};
use crate::transport::pool::{Pool, PooledConnection};
use crate::transport::request::{OutgoingRequest, ReplySink};

/// Effect of the failure of one pipeline on the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnFailure {
    /// They send nothing new, because the call has failed.
    StopAll,
    /// They continue, because their requests are independent.
    Continue,
}

/// Runs all pipelines to their end.
///
/// Sends to all servers before it waits for any, and then receives one reply from each in turn.
pub(crate) fn run_pipelines<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
    pipelines: &mut [Pipeline<'_, 'a, W>],
    on_failure: OnFailure,
    sink: &mut impl ReplySink,
) {
    while pipelines.iter().any(Pipeline::is_open) {
        for pipeline in pipelines.iter_mut() {
            pipeline.send_turn();
        }
        for (index, pipeline) in pipelines.iter_mut().enumerate() {
            if pipeline.must_wait() {
                pipeline.receive_one(index, sink);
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
}

/// Result of a whole call: a failure of its pipelines, with an unknown outcome if any of them may
/// have changed memory.
pub(crate) fn combined_result<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
    pipelines: &[Pipeline<'_, 'a, W>],
) -> Result<(), Error> {
    let failed = pipelines
        .iter()
        .filter(|pipeline| pipeline.failure().is_some());
    // The error of a pipeline with an unknown outcome is the most useful one.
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

/// Delivers the body of a reply if its length fits the request.
pub(crate) fn deliver(
    pool: &Pool,
    request: &OutgoingRequest<'_>,
    body: &[u8],
    sink: &mut impl ReplySink,
) -> Result<(), Error> {
    checked_body(pool, request, body).and_then(|body| sink.deliver(0, request.tag, body))
}

/// Sends one request and delivers its reply, without a pipeline. This is the fast path of small
/// calls.
///
/// If the connection breaks or the server moves, a pipeline continues.
pub(crate) fn run_single(
    mut connection: PooledConnection<'_>,
    request: OutgoingRequest<'_>,
    sink: &mut impl ReplySink,
) -> Result<(), Error> {
    let pool = connection.pool();
    let id = connection.next_id();
    let sent = connection
        .send(id, &request)
        .and_then(|()| connection.flush());
    let is_sent = sent.is_ok();
    let received = sent.and_then(|()| {
        connection.receive_into(id, &request, Instant::now() + pool.timeout(), sink)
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
        Err(CallError::Rejected { status, message })
            if !connection.is_broken() && status != Status::Moved =>
        {
            Err(pool.label().rejected(status, message))
        }
        Err(error) => {
            let mut pipelines = [Pipeline::resuming(
                connection,
                std::iter::empty(),
                id,
                request,
                is_sent,
                error,
            )];
            run_pipelines(&mut pipelines, OnFailure::StopAll, sink);
            combined_result(&pipelines)
        }
    }
}
