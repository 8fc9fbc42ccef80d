//! Requests to replicated memory. Any replica of a block can execute a request, by coordinating a
//! Paxos round with the others, so we fail over from one replica to the next.
//!
//! Each request carries a *retry ID*, which stays the same across replicas. The replicas use it to
//! deduplicate, so the request is executed at most once. They only remember a limited history of
//! results, though, and report an ID as *expired* if it is too old for them to tell.
//!
//! A request fails without effect if no replica can have executed it. Its outcome is unknown if a
//! replica might have executed it, or still might. It is then
//! [abandoned](crate::transport::abandoned), so that the client's next call settles it.

use std::time::{Duration, Instant};

use mcomp_net::{Backoff, CallError, HelperThreads, ReceivedFrame, TransferDeadline};
use mcomp_quorum::{Ballot, ReplicaVersion, is_chosen};
use mcomp_wire::timeouts::{REPLICA_TIMEOUT, SLOW_REPLICA_TIMEOUT};
use mcomp_wire::{Kind, ReadReplicaReply, Request, ServerRange, Status, limits};

use crate::error::ServerLabel;
use crate::transport::pipeline::{Pipeline, is_for_other_replica, replica_timeout};
use crate::transport::pool::{Pool, PooledConnection};
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::retry_ids::RetryIds;
use crate::transport::transfer::{OnFailure, combined_result, deliver, run_pipelines};
use crate::{Cause, Cluster, Error, Outcome};

/// The delays between rounds in which all replicas have failed. They grow so that a crowd of
/// waiting clients doesn't take the CPU away from restarting servers.
const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(25), Duration::from_millis(200)).with_jitter(0.8);
/// Replicas deduplicate a resent request by looking it up in their history of results. If that
/// history has a gap, a replica can't tell whether the request was executed, and answers "retry ID
/// expired". Trying again can help, because each attempt makes the replica fill one more gap from
/// its peers. We give up after this many rounds in which all replicas gave that answer.
const EXPIRED_ROUNDS: u32 = 16;

/// The result of sending a request to one replica.
enum Attempt {
    Done,
    /// The request failed in a way that trying another replica can't fix.
    Rejected(Error),
    /// This replica didn't execute the request, but another one might be able to.
    NotDone(Error),
    /// This replica might have executed the request, or still might.
    Unknown(Error),
    /// This replica didn't execute the request, because it can no longer tell whether the request
    /// is a duplicate.
    RetryExpired(Error),
    /// This replica didn't execute the request because of a snapshot, for which we have waited.
    WasPaused,
}

impl Cluster {
    /// Whether a server replied to our last request. If it didn't, this periodically starts a
    /// background thread to probe the server, so that no call has to wait to find out whether it is
    /// back.
    pub(crate) fn is_responsive(&self, server: u32) -> bool {
        let health = self.pool(server).health();
        if health.take_probe() {
            let cluster = self.clone();
            let helpers = HelperThreads::new(self.cancellation());
            let probe = move || {
                helpers.register_current_thread();
                cluster.probe(server);
            };
            // If we can't start a thread, a later call will try again.
            let _ = mcomp_process::thread::spawn(c"mcomp-probe", probe);
        }
        health.is_healthy()
    }

    /// Waits while a snapshot pauses writes on any server, for a call that started at `began`. This
    /// only serves to extend that call's timeout, so we ignore errors.
    pub(crate) fn wait_while_paused(&self, began: Instant) {
        for server in 0..self.space().n() {
            if self.is_responsive(server)
                && let Ok(epoch) = self.reconnect_epoch()
                && let Ok(mut connection) = self.checkout(server, epoch)
            {
                let _ = connection.resume_writes(began);
            }
        }
    }

    /// Sends a test read to a server and records whether it succeeded. A replicated read only
    /// succeeds if the server can also reach a quorum of the replicas.
    fn probe(&self, server: u32) {
        let pool = self.pool(server);
        if serves_read(pool, u64::from(server) * self.k()) {
            pool.health().record_reply();
        } else {
            pool.health().record_failure();
            // The server might have moved, so refresh the server list. We can ignore an error,
            // because a regular call will run into it too and report it.
            let _ = self.list().refresh_while_down();
        }
    }

    /// Returns the servers that replicate the address range of the server `home`, with the
    /// responsive ones first.
    pub(crate) fn replicas_to_try(&self, home: u32) -> Result<Vec<u32>, Error> {
        let (mut servers, avoided): (Vec<u32>, Vec<u32>) = self
            .replicas_of(home)?
            .partition(|server| self.is_responsive(*server));
        servers.extend(avoided);
        Ok(servers)
    }

    /// Returns the servers that replicate the address range of the server `home`, starting with
    /// `home` itself. Fails if `home` has been removed from the address space.
    pub(crate) fn replicas_of(
        &self,
        home: u32,
    ) -> Result<impl Iterator<Item = u32> + use<>, Error> {
        let placement = self.list().records().placement;
        if home >= placement.shape().n {
            return Err(self.explain_removal(self.pool(home).label().removed()));
        }
        Ok((0..placement.replicas()).map(move |replica| placement.server(home, replica)))
    }

    /// Whether to try another replica after failing to connect to one. `denials` counts the
    /// replicas that have [turned us away](is_stranger) in this round.
    ///
    /// A single such server is treated like a dead one. It may have missed a key rotation, or it
    /// may belong to another cluster and have taken over our server's IP address, as happens in
    /// Kubernetes. If a majority turns us away, our own key or configuration is wrong, and retrying
    /// won't help.
    fn can_fail_over(&self, error: &Error, denials: &mut u32) -> bool {
        if is_stranger(error) {
            *denials += 1;
            return *denials <= self.replicas() / 2;
        }
        error.is_transient() || matches!(error.server_cause(), Cause::Removed | Cause::ClusterLost)
    }

    /// Fails if a scratch cluster has lost most replicas of the memory of the server `home`.
    fn check_replicas_not_lost(&self, home: u32) -> Result<(), Error> {
        let replicas: Vec<u32> = self.replicas_of(home)?.collect();
        let mut lost = self.outages().lost_servers().ids();
        lost.retain(|server| replicas.contains(server));
        if lost.len() > replicas.len() / 2 {
            return Err(self.pool(lost[0]).label().lost());
        }
        Ok(())
    }

    /// Sends a request for the address range of the server `home` to one replica after another,
    /// until one of them executes it or the timeout expires.
    ///
    /// Pass `may_be_done` if the request has already been sent to a replica. On success, returns
    /// whether an earlier replica might also have executed it.
    ///
    /// Replicas deduplicate the request by its retry ID. If a replica rejects the ID as too old and
    /// the request can't have been executed yet, we assign a new ID, so `request` ends up with the
    /// ID of the last attempt.
    pub(crate) fn call_replicas(
        &self,
        home: u32,
        request: &mut OutgoingRequest<'_>,
        may_be_done: bool,
        sink: &mut impl ReplySink,
    ) -> Result<bool, Error> {
        let pool = self.pool(home);
        let mut may_be_done = may_be_done && request.modifies;
        match self.try_replicas(home, request, &mut may_be_done, sink) {
            Ok(()) => Ok(may_be_done),
            Err(error) if may_be_done || error.outcome() == Outcome::Unknown => {
                pool.abandoned().add_replicated(request);
                Err(error.into_unknown(pool.label()))
            }
            Err(error) => Err(error),
        }
    }

    /// The retry loop of [`Cluster::call_replicas`]. It sets `may_be_done` once an attempt might
    /// have modified memory.
    fn try_replicas(
        &self,
        home: u32,
        request: &mut OutgoingRequest<'_>,
        may_be_done: &mut bool,
        sink: &mut impl ReplySink,
    ) -> Result<(), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let retry_ids = self.pool(home).retry_ids();
        let timeout = self.pool(home).timeout();
        let mut began = Instant::now();
        let mut unknown = None;
        let mut expired_rounds = 0;
        let mut rounds = 0;
        let mut slow_servers = Vec::new();
        'rounds: loop {
            let mut last = None;
            let mut has_expired = false;
            let mut expired_at = 0;
            let mut denials = 0;
            let mut is_alive = false;
            for server in self.replicas_to_try(home)? {
                let pool = self.pool(server);
                let attempt = match self.checkout(server, reconnect_epoch) {
                    Ok(connection) => {
                        request.retry_id.get_or_insert_with(|| retry_ids.next());
                        request.is_repeated = *may_be_done;
                        let now = Instant::now();
                        let usual = now + timeout.min(replica_timeout(request));
                        let was_slow = slow_servers.contains(&server);
                        let reply_by = if was_slow {
                            usual.max((began + timeout).min(now + SLOW_REPLICA_TIMEOUT.get()))
                        } else {
                            usual
                        };
                        let deadline = TransferDeadline::since(now, reply_by - now);
                        let attempt =
                            try_replica(connection, request, retry_ids, began, deadline, sink);
                        // An attempt that outlasts `reply_by` has been making progress, and that
                        // time doesn't count toward the call's timeout.
                        if !matches!(attempt, Attempt::WasPaused) {
                            began += reply_by.elapsed();
                        }
                        let has_failed = !matches!(attempt, Attempt::Done);
                        if has_failed && !was_slow && Instant::now() >= usual {
                            slow_servers.push(server);
                        }
                        attempt
                    }
                    Err(error) if self.can_fail_over(&error, &mut denials) => {
                        pool.health().record_failure();
                        is_alive |= self.might_be_running(&error, began);
                        Attempt::NotDone(error)
                    }
                    Err(error) => Attempt::Rejected(error),
                };
                match attempt {
                    Attempt::Done => return Ok(()),
                    Attempt::Rejected(error) if *may_be_done => {
                        return self
                            .note_result(reconnect_epoch, Err(error.into_unknown(pool.label())));
                    }
                    Attempt::Rejected(error) => {
                        return self.note_result(reconnect_epoch, Err(error));
                    }
                    Attempt::WasPaused => {
                        began = Instant::now() - self.outages().waited_since_pause(began);
                        if !*may_be_done {
                            // The ID would probably count as expired by now.
                            request.retry_id = None;
                        }
                        continue 'rounds;
                    }
                    Attempt::NotDone(error) => last = Some(error),
                    Attempt::Unknown(error) => {
                        *may_be_done |= request.modifies;
                        unknown = Some(error);
                    }
                    // The request might already have been executed, so it must keep the retry ID by
                    // which replicas deduplicate it. Each replica has its own history of results,
                    // and another one might still remember this request.
                    Attempt::RetryExpired(error) if *may_be_done => {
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
                        // The replica rejected the request's retry ID as too old, but no replica
                        // has executed the request, so it is safe to start over with a new ID. We
                        // start again from the first replica, usually this one, because moving on
                        // would make two replicas compete for the block's Paxos round.
                        break;
                    }
                }
                self.check_replicas_not_lost(home)?;
                if began.elapsed() >= timeout {
                    break;
                }
            }
            if !has_expired {
                self.list().refresh_while_down()?;
            }
            // If the only problem was an outdated retry ID, the request now gets a new one, so we
            // can try again without a backoff.
            if has_expired && began.elapsed() < timeout {
                continue;
            }
            let label = self.pool(home).label();
            let error = last.as_ref().or(unknown.as_ref());
            if !self.pause_after_round(home, rounds, began, is_alive, error)? {
                // The end of the cluster explains more than the connection that it has broken.
                if self.outages().has_cluster_ended() && last.is_some() {
                    unknown = None;
                }
                return Err(no_majority(label, last, unknown, *may_be_done));
            }
            rounds += 1;
        }
    }

    /// Whether a replica to which a call has failed to connect since `began` might be running
    /// anyway. We leave a slow replica early, so we believe a timeout only once each replica has
    /// had the time that a single server would get.
    fn might_be_running(&self, error: &Error, began: Instant) -> bool {
        match error {
            Error::Busy(_) => true,
            Error::Timeout(_) => {
                began.elapsed() < self.list().options().connect_timeout * self.replicas()
            }
            _ => false,
        }
    }

    /// Backs off after all replicas of `home` have failed, as they did in `rounds` earlier rounds
    /// since `began`. Returns `false` if the call must give up instead. A client that has never
    /// reached a server only tries again if some replica `is_alive`.
    ///
    /// Even a client that [fails fast](crate::Options::fail_fast) keeps trying, because replicas
    /// also reject requests briefly while their membership changes.
    fn pause_after_round(
        &self,
        home: u32,
        rounds: u32,
        began: Instant,
        is_alive: bool,
        error: Option<&Error>,
    ) -> Result<bool, Error> {
        let outages = self.outages();
        if !is_alive && !outages.trusts_config() {
            return Ok(false);
        }
        let mut reason = format!("most replicas of server {home}'s memory are away or busy");
        if let Some(error) = error {
            reason += &format!(": {error}");
        }
        Ok(outages.pause_for(BACKOFF.delay_after(rounds), began, &reason)?)
    }
}

/// Whether this failure to connect means that the server rejects our key or belongs to another
/// cluster.
fn is_stranger(error: &Error) -> bool {
    matches!(error, Error::Denied(_) | Error::WrongCluster(_))
}

/// Returns whether the server answers a one-byte read of `addr` on a connection of its own.
fn serves_read(pool: &Pool, addr: u64) -> bool {
    let deadline = Instant::now() + REPLICA_TIMEOUT.get();
    let Ok(mut connection) = pool.dedicated_within(REPLICA_TIMEOUT.get()) else {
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

/// Sends a request to one replica and classifies the result. A replica that rejects the request's
/// retry ID as too old also reports the block's logical clock. We advance `retry_ids` past that
/// clock, so that the next ID is accepted.
///
/// The reply is due by `deadline`. If a snapshot has paused writes, we then wait for it, and count
/// any timeout for that from `began`.
fn try_replica(
    mut connection: PooledConnection<'_>,
    request: &OutgoingRequest<'_>,
    retry_ids: &RetryIds,
    began: Instant,
    deadline: TransferDeadline,
    sink: &mut impl ReplySink,
) -> Attempt {
    let pool = connection.pool();
    let id = connection.next_id();
    let sent = connection
        .set_socket_timeout(deadline.left())
        .and_then(|()| connection.send(id, request));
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
        // Another replica would forward the write to this one, so failing over wouldn't help.
        Err(error) if error.is_rejected(Status::Paused) => match connection.resume_writes(began) {
            Ok(()) => Attempt::WasPaused,
            Err(error) => {
                connection.mark_broken();
                match failed_attempt(pool, error, false, request.modifies) {
                    rejected @ Attempt::Rejected(_) => rejected,
                    _ => Attempt::WasPaused,
                }
            }
        },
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

/// Classifies one replica's failure by whether it might have executed the request, and whether
/// another replica is worth trying.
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
            let error = label.no_reply(error, false, REPLICA_TIMEOUT.get());
            if is_sent {
                Attempt::Unknown(error)
            } else {
                Attempt::NotDone(error)
            }
        }
        error => {
            Attempt::Rejected(label.no_reply(error, is_sent && modifies, REPLICA_TIMEOUT.get()))
        }
    }
}

impl Cluster {
    /// Like [`Cluster::call_many`], but for replicated memory.
    ///
    /// We pipeline all requests for one server's address range to a single replica. Any requests
    /// that this replica leaves unfinished then fail over to the others, one at a time.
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
        for share in &shares {
            self.settle(self.pool(share.home))?;
        }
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

    /// Executes as many shares as we can concurrently, and returns the rest. A *share* consists of
    /// the call's requests for one server's address range.
    ///
    /// To avoid deadlocks on exhausted pools, we check out connections in ascending order of server
    /// ID. So a share is postponed if a failover leads it to a server that isn't above all those
    /// that we already use.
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
            let last_server = pipelines
                .last()
                .map(|pipeline: &Pipeline<'_, '_, W>| pipeline.pool().label().server);
            match self.checkout_replica(home, reconnect_epoch, last_server)? {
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
        let mut result = combined_result(&pipelines);
        // Consume all pipelines first, so that their connections are back in the pools before the
        // retries below check out new ones.
        let unfinished: Vec<_> = pipelines
            .into_iter()
            .map(Pipeline::into_unfinished)
            .collect();
        for (unfinished, (index, home)) in unfinished.into_iter().zip(started) {
            let mut sink = IndexedSink {
                indexes: &[index],
                sink: &mut *sink,
            };
            for (mut request, may_be_done) in unfinished {
                if result.is_ok() {
                    let retried = self.call_replicas(home, &mut request, may_be_done, &mut sink);
                    result = retried.map(drop);
                    *is_partly_done |= result.is_ok() && request.modifies;
                } else if may_be_done {
                    self.pool(home).abandoned().add_replicated(&request);
                }
            }
        }
        result?;
        Ok(postponed)
    }

    /// Checks out a connection to the first reachable replica of the server `home`'s address range.
    /// Returns `None` unless that replica's ID is above `last_server`.
    ///
    /// We keep trying until the timeout, because all replicas might be restarting at the same time.
    fn checkout_replica(
        &self,
        home: u32,
        reconnect_epoch: u32,
        last_server: Option<u32>,
    ) -> Result<Option<PooledConnection<'_>>, Error> {
        let began = Instant::now();
        let mut rounds = 0;
        loop {
            let mut failed = None;
            let mut denials = 0;
            let mut is_alive = false;
            for server in self.replicas_to_try(home)? {
                if last_server.is_some_and(|last| server <= last) {
                    return Ok(None);
                }
                match self.checkout(server, reconnect_epoch) {
                    Err(error) if self.can_fail_over(&error, &mut denials) => {
                        self.pool(server).health().record_failure();
                        is_alive |= self.might_be_running(&error, began);
                        // Prefer to report "busy", because it tells the caller that a retry might
                        // succeed. A denial might come from another cluster's server that has taken
                        // over a replica's address, so it must not hide another replica's outage.
                        let hides_outage = failed.is_some() && is_stranger(&error);
                        if !matches!(failed, Some(Error::Busy(_))) && !hides_outage {
                            failed = Some(error);
                        }
                    }
                    result => return result.map(Some),
                }
            }
            let failed = failed.expect("a block has at least one replica");
            if !self.pause_after_round(home, rounds, began, is_alive, Some(&failed))? {
                return Err(failed);
            }
            rounds += 1;
        }
    }
}

/// The part of a call that goes to the address range of the server `home`. `index` is its position
/// among the call's parts.
struct ReplicaShare<W> {
    index: usize,
    home: u32,
    work: W,
}

/// Wraps a reply sink, which expects pipelines to be numbered in the order of the original call. We
/// might run only some of the pipelines at a time, so this translates their current indexes back to
/// the original ones.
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
    /// Tries to read replicated memory in a single round trip, and returns whether that worked.
    ///
    /// We query a majority of the replicas concurrently. One of them sends the bytes, and the
    /// others only their Paxos ballots. If the ballots prove that the value is chosen
    /// ([`mcomp_quorum::is_chosen`]), we copy the bytes to `buffer`. Otherwise, for example during
    /// a concurrent write or if a replica doesn't reply, the caller must fall back to an ordinary
    /// read, for which a replica settles the block's value with the others.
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
        self.settle(self.pool(home))?;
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
        // Always check out connections in order of server ID, so that two calls can't deadlock.
        servers.sort_unstable();
        let mut connections = Vec::with_capacity(majority);
        for server in servers {
            match self.checkout(server, reconnect_epoch) {
                Ok(connection) => connections.push(connection),
                Err(error) if self.can_fail_over(&error, &mut 0) => {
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

/// Asks the replica on each connection for its Paxos ballots, and `sender` also for the bytes.
/// Returns `None` unless all of them reply.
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
    let deadline = Instant::now() + REPLICA_TIMEOUT.get().min(connections[0].pool().timeout());
    let mut frames = Vec::with_capacity(connections.len());
    // Keep receiving even after a replica has failed, because a connection with an outstanding
    // reply can't be reused.
    for (connection, id) in connections.iter_mut().zip(ids) {
        match id.map(|id| connection.receive(id, Kind::ReadReplica, deadline)) {
            Some(Ok(received)) => {
                connection.pool().health().record_reply();
                frames.push(received);
            }
            // Mark a failed replica as unresponsive, unless it is `sender`. The fallback read goes
            // to `sender` first and will find out for itself.
            _ if connection.is_broken() && connection.pool().label().server != sender => {
                connection.pool().health().record_failure();
            }
            _ => {}
        }
    }
    (frames.len() == connections.len()).then_some(frames)
}
