//! Requests for replicated memory, which any replica of a block can execute.
//!
//! A request keeps its retry id when it is sent to another replica, so it is executed at most once.
//! It fails if no replica can have executed it. Its outcome is unknown if a replica may have
//! executed it, or still may.

use std::time::{Duration, Instant};

use mcomp_net::{CallError, HelperThreads, ReceivedFrame};
use mcomp_quorum::{Ballot, ReplicaVersion, is_chosen};
use mcomp_wire::{Kind, ReadReplicaReply, Request, ServerRange, Status, limits};

use crate::error::ServerLabel;
use crate::transport::pipeline::{
    Pipeline, SLOW_REPLICA_TIMEOUT, is_for_other_replica, replica_timeout,
};
use crate::transport::pool::{Pool, PooledConnection, REPLICA_TIMEOUT};
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::retry_ids::RetryIds;
use crate::transport::transfer::{OnFailure, combined_result, deliver, run_pipelines};
use crate::{Cluster, Error};

/// Random delay before all replicas are tried again.
const RETRY_DELAY_MS: std::ops::RangeInclusive<u64> = 5..=25;
/// Number of times that this delay doubles.
const MAX_DOUBLINGS: u32 = 3;
/// Number of times that all replicas must report a repeated request as expired. Each time, a
/// replica asks the others for the next part that its history lacks.
const EXPIRED_ROUNDS: u32 = 16;

/// Result of sending a request to one replica.
enum Attempt {
    Done,
    /// No replica can execute the request.
    Rejected(Error),
    /// This replica did not execute it.
    NotDone(Error),
    /// This replica may have executed it, or still may.
    Unknown(Error),
    /// This replica did not execute it, because the retry id has expired.
    RetryExpired(Error),
}

impl Cluster {
    /// Whether a server replied to the last request. If not, another thread asks it from time to
    /// time, so that no call waits for it.
    pub(crate) fn is_responsive(&self, server: u32) -> bool {
        let health = self.pool(server).health();
        if health.take_probe() {
            let cluster = self.clone();
            let helpers = HelperThreads::new(self.cancellation());
            let probe = move || {
                helpers.join();
                cluster.probe(server);
            };
            // Without a thread, a later call tries again.
            let _ = mcomp_process::thread::spawn(c"mcomp-probe", probe);
        }
        health.is_healthy()
    }

    /// Notes whether a server replies to a read, which needs a majority of the replicas.
    fn probe(&self, server: u32) {
        let pool = self.pool(server);
        if serves_read(pool, u64::from(server) * self.k()) {
            pool.health().record_reply();
        } else {
            pool.health().record_failure();
            // A call that meets the same error reports it.
            let _ = self.list().renew_while_down();
        }
    }

    /// Replicas of the blocks of `home`. Those that seem to reply come first.
    pub(crate) fn replicas_to_try(&self, home: u32) -> Result<Vec<u32>, Error> {
        let (mut servers, avoided): (Vec<u32>, Vec<u32>) = self
            .replicas_of(home)?
            .partition(|server| self.is_responsive(*server));
        servers.extend(avoided);
        Ok(servers)
    }

    /// Servers with a replica of the blocks of `home`, starting with `home` itself. Fails if these
    /// blocks were removed.
    fn replicas_of(&self, home: u32) -> Result<impl Iterator<Item = u32> + use<>, Error> {
        let placement = self.list().records().placement;
        if home >= placement.shape().n {
            return Err(self.explain_removal(self.pool(home).label().removed()));
        }
        Ok((0..placement.replicas()).map(move |replica| placement.server(home, replica)))
    }

    /// Sends a request to the replicas of `home`, one after the other, until one has executed it.
    ///
    /// `may_be_done`: the request was already sent to one of them. Returns whether a replica may
    /// have executed the request before the one that replied. An expired retry id is replaced, so
    /// `request` then has the id of the last attempt.
    pub(crate) fn call_replicas(
        &self,
        home: u32,
        request: &mut OutgoingRequest<'_>,
        mut may_be_done: bool,
        sink: &mut impl ReplySink,
    ) -> Result<bool, Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let retry_ids = self.pool(home).retry_ids();
        let timeout = self.pool(home).timeout();
        let deadline = Instant::now() + timeout;
        may_be_done &= request.modifies;
        let mut unknown = None;
        let mut expired_rounds = 0;
        let mut rounds = 0;
        let mut slow_servers = Vec::new();
        loop {
            let mut last = None;
            let mut has_expired = false;
            let mut expired_at = 0;
            let end = |error: Error, may_be_done| {
                if may_be_done {
                    error.into_unknown(self.pool(home).label())
                } else {
                    error
                }
            };
            let replicas = self
                .replicas_to_try(home)
                .map_err(|error| end(error, may_be_done))?;
            for server in replicas {
                let pool = self.pool(server);
                let attempt = match self.checkout(server, reconnect_epoch) {
                    Ok(connection) => {
                        request.retry_id.get_or_insert_with(|| retry_ids.next());
                        request.is_repeated = may_be_done;
                        let now = Instant::now();
                        let usual = now + timeout.min(replica_timeout(request));
                        let was_slow = slow_servers.contains(&server);
                        let reply_by = if was_slow {
                            usual.max(deadline.min(now + SLOW_REPLICA_TIMEOUT))
                        } else {
                            usual
                        };
                        let attempt = try_replica(connection, request, retry_ids, reply_by, sink);
                        let has_failed = !matches!(attempt, Attempt::Done);
                        if has_failed && !was_slow && Instant::now() >= usual {
                            slow_servers.push(server);
                        }
                        attempt
                    }
                    Err(error) if error.is_transient() => {
                        pool.health().record_failure();
                        Attempt::NotDone(error)
                    }
                    Err(error) => Attempt::Rejected(error),
                };
                match attempt {
                    Attempt::Done => return Ok(may_be_done),
                    Attempt::Rejected(error) if may_be_done => {
                        return self
                            .note_result(reconnect_epoch, Err(error.into_unknown(pool.label())));
                    }
                    Attempt::Rejected(error) => {
                        return self.note_result(reconnect_epoch, Err(error));
                    }
                    Attempt::NotDone(error) => last = Some(error),
                    Attempt::Unknown(error) => {
                        may_be_done |= request.modifies;
                        unknown = Some(error);
                    }
                    // Each replica has a history of its own, and another one may have the result.
                    Attempt::RetryExpired(error) if may_be_done => {
                        expired_at += 1;
                        if expired_at == self.replicas() {
                            expired_rounds += 1;
                        }
                        if expired_rounds == EXPIRED_ROUNDS {
                            return Err(error);
                        }
                        unknown = Some(error);
                    }
                    Attempt::RetryExpired(error) => {
                        request.retry_id = None;
                        last = Some(error);
                        has_expired = true;
                        // Starts again with the same replica and a new id. Another coordinator
                        // would compete for the block.
                        break;
                    }
                }
                if Instant::now() >= deadline {
                    break;
                }
            }
            if !has_expired {
                self.list()
                    .renew_while_down()
                    .map_err(|error| end(error, may_be_done))?;
            }
            // An expired id is retried without delay.
            if has_expired && Instant::now() < deadline {
                continue;
            }
            let label = self.pool(home).label();
            let pause = retry_delay(rounds);
            if Instant::now() + pause >= deadline {
                return Err(no_majority(label, last, unknown, may_be_done));
            }
            rounds += 1;
            if let Err(cancelled) = self.pool(home).cancellation().sleep(pause) {
                return Err(label.no_reply(cancelled.into(), may_be_done, timeout));
            }
        }
    }
}

/// Returns whether the server answers a one-byte read of `addr` on a connection of its own.
fn serves_read(pool: &Pool, addr: u64) -> bool {
    let deadline = Instant::now() + REPLICA_TIMEOUT;
    let Ok(mut connection) = pool.dedicated_within(REPLICA_TIMEOUT) else {
        return false;
    };
    let id = connection.next_id();
    let read = OutgoingRequest::new(0, Request::Read { addr, len: 1 });
    if connection.send(id, &read).is_err() || connection.flush().is_err() {
        return false;
    }
    let reply = connection.receive(id, Kind::Read, deadline);
    connection.close();
    reply.is_ok()
}

/// Builds the error for a request that no replica completed before the deadline. `not_done` is the
/// last error of a replica that did not execute the request, and `unknown` the last error of a
/// replica that might have.
fn no_majority(
    label: &ServerLabel,
    not_done: Option<Error>,
    unknown: Option<Error>,
    may_be_done: bool,
) -> Error {
    if may_be_done {
        let reason = unknown.or(not_done).expect("a replica was tried");
        return label.unknown(format!("{reason}; a majority of the replicas must reply"));
    }
    let reason = not_done.or(unknown).expect("a replica was tried");
    let message = format!("no majority of the replicas replied in time; last error: {reason}");
    Error::Unavailable(label.error_with(reason.server_cause(), message))
}

/// Delay after all replicas were tried in vain `rounds` times before. It grows, so that many
/// waiting clients leave the processors to the servers that start.
fn retry_delay(rounds: u32) -> Duration {
    Duration::from_millis(fastrand::u64(RETRY_DELAY_MS) << rounds.min(MAX_DOUBLINGS))
}

/// Sends a request to one replica. `retry_ids` is the source of the request's id, and learns the
/// clock of the block.
fn try_replica(
    mut connection: PooledConnection<'_>,
    request: &OutgoingRequest<'_>,
    retry_ids: &RetryIds,
    deadline: Instant,
    sink: &mut impl ReplySink,
) -> Attempt {
    let pool = connection.pool();
    let id = connection.next_id();
    let sent = connection.send(id, request);
    let is_sent = sent.is_ok();
    let received = sent.and_then(|()| {
        connection.flush()?;
        connection.receive_into(id, request, deadline, sink)
    });
    match received {
        Ok(received) => {
            pool.health().record_reply();
            let Some(received) = received else {
                return Attempt::Done;
            };
            match deliver(pool, request, connection.body(&received), sink) {
                Ok(()) => Attempt::Done,
                Err(error) => {
                    connection.mark_broken();
                    Attempt::Rejected(if request.modifies {
                        pool.label().partly_done(error)
                    } else {
                        error
                    })
                }
            }
        }
        Err(error) => {
            let is_ordinary_rejection =
                matches!(error, CallError::Rejected { status, .. } if status != Status::Moved);
            if !is_ordinary_rejection || connection.is_broken() {
                if !matches!(error, CallError::Cancelled(_)) {
                    pool.health().record_failure();
                }
                connection.mark_broken();
            }
            retry_ids.advance_past(connection.block_clock());
            failed_attempt(pool, error, is_sent, request.modifies)
        }
    }
}

/// Classifies the failure of one replica.
fn failed_attempt(pool: &Pool, error: CallError, is_sent: bool, modifies: bool) -> Attempt {
    let label = pool.label();
    match error {
        CallError::Rejected { status, message } => match status {
            Status::Unknown => Attempt::Unknown(label.rejected(status, message)),
            Status::RetryExpired => Attempt::RetryExpired(label.rejected(status, message)),
            Status::OutOfRange => Attempt::NotDone(label.rejected(Status::Unavailable, message)),
            status if is_for_other_replica(status) => {
                Attempt::NotDone(label.rejected(status, message))
            }
            status => Attempt::Rejected(label.rejected(status, message)),
        },
        error @ (CallError::Lost(_) | CallError::TimedOut(_)) => {
            let error = label.no_reply(error, false, REPLICA_TIMEOUT);
            if is_sent {
                Attempt::Unknown(error)
            } else {
                Attempt::NotDone(error)
            }
        }
        error => Attempt::Rejected(label.no_reply(error, is_sent && modifies, REPLICA_TIMEOUT)),
    }
}

impl Cluster {
    /// Like [`Cluster::call_many`], for replicated memory.
    ///
    /// One replica of each share gets all requests. The others get what it leaves unfinished, one
    /// request at a time.
    pub(crate) fn call_many_replicated<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        shares: impl Iterator<Item = (u32, W)>,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let mut shares: Vec<_> = shares
            .enumerate()
            .map(|(index, (home, work))| ReplicaShare { index, home, work })
            .collect();
        let mut is_partly_done = false;
        while let Some(ReplicaShare { home, .. }) = shares.first() {
            let label = self.pool(*home).label();
            shares = match self.run_shares(reconnect_epoch, shares, &mut is_partly_done, sink) {
                Ok(postponed) => postponed,
                Err(error) if is_partly_done => return Err(label.partly_done(error)),
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }

    /// Runs the shares that lead to different servers, and returns the others.
    ///
    /// A call that holds a connection to a server must not wait for a second one, because it could
    /// wait for itself.
    fn run_shares<'a, W: Iterator<Item = OutgoingRequest<'a>>>(
        &self,
        reconnect_epoch: u32,
        shares: Vec<ReplicaShare<W>>,
        is_partly_done: &mut bool,
        sink: &mut impl ReplySink,
    ) -> Result<Vec<ReplicaShare<W>>, Error> {
        let mut started = Vec::new();
        let mut pipelines = Vec::new();
        let mut postponed = Vec::new();
        for ReplicaShare { index, home, work } in shares {
            let is_in_use = |server| {
                pipelines
                    .iter()
                    .any(|pipeline: &Pipeline<'_, '_, W>| pipeline.pool().label().server == server)
            };
            match self.checkout_replica(home, reconnect_epoch, is_in_use)? {
                Some(connection) => {
                    pipelines.push(Pipeline::new(connection, work));
                    started.push((index, home));
                }
                None => postponed.push(ReplicaShare { index, home, work }),
            }
        }
        let indexes: Vec<usize> = started.iter().map(|(index, _)| *index).collect();
        run_pipelines(
            &mut pipelines,
            OnFailure::StopAll,
            &mut IndexedSink {
                indexes: &indexes,
                sink: &mut *sink,
            },
        );
        self.note_failures(reconnect_epoch, &pipelines);
        *is_partly_done |= pipelines.iter().any(Pipeline::may_have_changed_memory);
        combined_result(&pipelines)?;
        // Returns all connections before the next ones are checked out.
        let unfinished: Vec<_> = pipelines
            .into_iter()
            .map(Pipeline::into_unfinished)
            .collect();
        for (unfinished, (index, home)) in unfinished.into_iter().zip(started) {
            for (mut request, may_be_done) in unfinished {
                let modifies = request.modifies;
                let mut sink = IndexedSink {
                    indexes: &[index],
                    sink: &mut *sink,
                };
                self.call_replicas(home, &mut request, may_be_done, &mut sink)?;
                *is_partly_done |= modifies;
            }
        }
        Ok(postponed)
    }

    /// Checks out a connection to the first replica that can be reached; `None` if this call
    /// already uses one to it.
    ///
    /// Waits until the timeout, because all replicas may restart at the same time.
    fn checkout_replica(
        &self,
        home: u32,
        reconnect_epoch: u32,
        is_in_use: impl Fn(u32) -> bool,
    ) -> Result<Option<PooledConnection<'_>>, Error> {
        let deadline = Instant::now() + self.pool(home).timeout();
        let mut rounds = 0;
        loop {
            let mut failed = None;
            for server in self.replicas_to_try(home)? {
                if is_in_use(server) {
                    return Ok(None);
                }
                match self.checkout(server, reconnect_epoch) {
                    Err(error) if error.is_transient() => {
                        self.pool(server).health().record_failure();
                        // Keeps "busy", because it tells the caller that a later call may succeed.
                        if !matches!(failed, Some(Error::Busy(_))) {
                            failed = Some(error);
                        }
                    }
                    result => return result.map(Some),
                }
            }
            let failed = failed.expect("a block has at least one replica");
            let pause = retry_delay(rounds);
            if Instant::now() + pause >= deadline {
                return Err(failed);
            }
            rounds += 1;
            self.pool(home).cancellation().sleep(pause)?;
        }
    }
}

/// Requests for the blocks of one home server, and the index of this share in the call.
struct ReplicaShare<W> {
    index: usize,
    home: u32,
    work: W,
}

/// Sink that replaces the index of a pipeline by that of its share.
struct IndexedSink<'s, S> {
    indexes: &'s [usize],
    sink: &'s mut S,
}

impl<S: ReplySink> ReplySink for IndexedSink<'_, S> {
    fn buffer_for(&mut self, tag: u64, len: usize) -> Option<&mut [u8]> {
        self.sink.buffer_for(tag, len)
    }

    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        self.sink.deliver(self.indexes[pipeline], tag, body)
    }
}

impl Cluster {
    /// Reads replicated memory in one round, and returns whether that worked.
    ///
    /// The client asks a majority of the replicas at once. One sends the bytes, the others only
    /// their ballots. If the ballots show that the value is chosen ([`mcomp_quorum::is_chosen`]),
    /// `buffer` gets the bytes. Otherwise the caller has to send a normal read to one replica,
    /// which settles the blocks. That happens during a write to the same block, or if a replica
    /// does not reply.
    pub(crate) fn read_in_one_round(
        &self,
        part: ServerRange,
        buffer: &mut [u8],
    ) -> Result<bool, Error> {
        let ServerRange {
            server: home,
            addr,
            len,
        } = part;
        let majority = self.replicas() as usize / 2 + 1;
        if len > limits::MAX_REPLICA_READ as u64 || self.has_fence() {
            return Ok(false);
        }
        let reconnect_epoch = self.reconnect_epoch()?;
        let replicas = self.replicas_of(home)?;
        let mut servers: Vec<u32> = replicas
            .filter(|server| self.is_responsive(*server))
            .take(majority)
            .collect();
        if servers.len() < majority {
            return Ok(false);
        }
        let sender = servers[0];
        // Connections are always checked out in this order.
        servers.sort_unstable();
        let mut connections = Vec::with_capacity(majority);
        for server in servers {
            match self.checkout(server, reconnect_epoch) {
                Ok(connection) => connections.push(connection),
                Err(error) if error.is_transient() => {
                    self.pool(server).health().record_failure();
                    return Ok(false);
                }
                Err(error) => return self.note_result(reconnect_epoch, Err(error)),
            }
        }
        let Some(frames) = request_ballots(&mut connections, sender, addr, len) else {
            return Ok(false);
        };
        let mut replies = Vec::with_capacity(majority);
        for (connection, frame) in connections.iter().zip(&frames) {
            match ReadReplicaReply::parse(connection.body(frame), addr, len) {
                Ok(reply) => replies.push(reply),
                Err(_) => return Ok(false),
            }
        }
        let version = |reply: &ReadReplicaReply<'_>, block| ReplicaVersion {
            epoch: reply.epoch,
            accepted: Ballot::from_bits(reply.ballot(block)),
        };
        let is_chosen = |block| {
            is_chosen(
                self.replicas() as u8,
                replies.iter().map(|reply| version(reply, block)),
            )
        };
        let bytes = replies
            .iter()
            .map(|reply| reply.bytes)
            .find(|bytes| bytes.len() == buffer.len());
        let Some(bytes) = bytes else {
            return Ok(false);
        };
        if !(0..replies[0].blocks()).all(is_chosen) {
            return Ok(false);
        }
        buffer.copy_from_slice(bytes);
        Ok(true)
    }
}

/// Asks all replicas for their ballots, and `sender` also for the bytes. Returns `None` unless all
/// reply.
fn request_ballots(
    connections: &mut [PooledConnection<'_>],
    sender: u32,
    addr: u64,
    len: u64,
) -> Option<Vec<ReceivedFrame>> {
    let mut ids = Vec::with_capacity(connections.len());
    for connection in connections.iter_mut() {
        let bytes = connection.pool().label().server == sender;
        let id = connection.next_id();
        let sent = connection
            .send(
                id,
                &OutgoingRequest::new(0, Request::ReadReplica { addr, len, bytes }),
            )
            .and_then(|()| connection.flush());
        ids.push(sent.ok().map(|()| id));
    }
    let deadline = Instant::now() + REPLICA_TIMEOUT.min(connections[0].pool().timeout());
    let mut frames = Vec::with_capacity(connections.len());
    // Receives all replies even if one is missing, because a connection with an outstanding reply
    // would be discarded.
    for (connection, id) in connections.iter_mut().zip(ids) {
        match id.map(|id| connection.receive(id, Kind::ReadReplica, deadline)) {
            Some(Ok(received)) => {
                connection.pool().health().record_reply();
                frames.push(received);
            }
            // The normal read that follows starts with `sender`, and finds out whether that one
            // replies.
            _ if connection.is_broken() && connection.pool().label().server != sender => {
                connection.pool().health().record_failure();
            }
            _ => {}
        }
    }
    (frames.len() == connections.len()).then_some(frames)
}
