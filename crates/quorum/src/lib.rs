//! Replicated memory: each 4 KiB block is a linearizable register on 3 or 5 replicas.
//!
//! The algorithm is CASPaxos, run independently for each block. We don't use a shared Raft log,
//! because blocks need no ordering among each other, and a log would order and store every write
//! twice. A coordinator that wins a round can skip the prepare phase of its next round, so a write
//! normally takes one round trip. So does a read, if a majority of the replicas has accepted the
//! same ballot.
//!
//! Values travel whole only if the receiver needs them. An accept normally carries just a
//! [`Change`], which names the value that it builds on by its ballot. A replica that has another
//! value replies `MissingParent`, and gets the whole value. Likewise, a promise carries a value
//! only if that is newer than the coordinator's.
//!
//! This crate contains only the protocol, without sockets, threads or clocks, and is generic over
//! the contents of a block ([`Object`]). `server/src/replica` drives it.
//!
//! # Example
//!
//! Servers 0, 1 and 2 replicate a block that contains the number 0. Ballots are written
//! `number.incarnation`, where the [`Incarnation`] identifies the proposing server; here these are
//! 1, 2 and 3. Each replica stores the ballot that it has *promised*, and the ballot and value that
//! it has *accepted*. It rejects all ballots below the promised one.
//!
//! 1. A client asks server 0 to add 5, which makes server 0 the *coordinator*. It promises ballot
//!    0.1 locally and sends `Prepare(0.1)`. Server 1 has no newer value, and replies `Promised`.
//!    Two of three are a majority, so no lower ballot can change the block any more. Server 0 adds
//!    5, accepts the result, and sends `AcceptChange(0.1, +5 on 0.0)`. With the first `Accepted`
//!    the value is chosen, and the client gets its reply.
//! 2. The client asks server 0 to add 2. By accepting 0.1, each replica also promised 1.1, so
//!    server 0 sends `AcceptChange(1.1, +2 on 0.1)` right away. The message reaches only server 1.
//!    Then server 0 crashes, and the client gets no reply.
//!
//! | replica | promised | accepted | value | results in the value |
//! |---|---|---|---|---|
//! | 0 (dead) | 2.1 | 1.1 | 7 | both adds |
//! | 1 | 2.1 | 1.1 | 7 | both adds |
//! | 2 | 1.1 | 0.1 | 5 | the first add |
//!
//! 3. The client retries the add at server 2, with the same [`OpId`]. Server 2 sends `Prepare(1.3)`
//!    and gets `Nack(2.1)`. After a delay it sends `Prepare(2.3)` and gets `Promise(1.1, value 7)`.
//!    Any two majorities intersect, so the value with the highest accepted ballot includes every
//!    chosen write. This value already contains a result for the operation's ID. So server 2 adds
//!    nothing, sends `AcceptChange(2.3, +0 on 1.1)`, and returns the stored result.
//! 4. A client reads at server 1, which sends `GetBallot` to server 2. The reply `Ballot(2.3)`
//!    equals server 1's own ballot, so 7 is chosen. Had the ballots differed, server 1 would first
//!    have run both phases to write the newest value back.
//!
//! `tests/scripts/example.txt` runs these steps.
//!
//! # Guarantees
//!
//! Messages can be lost, delayed, duplicated or reordered. Operations complete as long as a
//! majority of the replicas responds, and:
//! - Operations on a block are linearizable.
//! - Each operation is executed at most once, even if the client retries it at another replica.
//! - A retry returns the original result, provided that the replica has seen all proposals since
//!   the first execution ([`Steps`]).
//!
//! # Rules
//!
//! The guarantees rest on these rules. For each one, the tests inject a bug that breaks it
//! ([`mutant::Mutant`]).
//!
//! | rule | mutant |
//! |---|---|
//! | A read needs a majority with equal ballots. Otherwise it first writes the newest value back. | `OneRoundRead` |
//! | Suspecting that a replica is down changes whom we ask first, never the quorum size. | `ShrunkQuorum` |
//! | A replica that has lost its memory does not vote until it is rebuilt. | `AmnesiacVoter` |
//! | A client that reads the replicas directly only compares replies from the same membership epoch. | `ReadOverEpochs` |
//! | A value is changed only after a majority has promised the ballot. | `PatchByAbd` |
//! | The results of recent operations are part of the replicated value. | `NoOpId` |
//! | An operation is not executed if its earlier result might have been dropped. | `ShortMemory` |
//! | A result in the history counts only if it belongs to an ancestor of the current value. | `AnyBranch` |
//! | The history proves an operation new only if no relevant ancestor is missing from it. | `SkipGap` |
//! | Once part of a block has a new owner, older operations on that part are never executed. | `PastExpiry` |
//! | A rejected proposal can still be chosen later, so its writes are not reported as failed. | `NackIsFail` |
//! | Each replica's vote counts once. | `CountTwice` |
//! | Votes are valid only within their membership epoch. | `OldVotes` |
//! | A replica is rebuilt from enough peers to intersect every majority. | `FillFromOne` |
//! | The coordinator's own replica accepts a ballot first, so that a restart never reuses it. | `OthersFirst` |
//! | A change is applied only to the value from which it was computed. | `AnyParent` |
//! | A change carries the new results along with the new contents. | `ChangeWithoutResults` |
//! | A replica that cannot apply a change has not voted for it. | `MissingIsVote` |
//! | A coordinator sends such a replica only values that it has proposed itself. | `ForeignCatchUp` |
//! | A promise omits the value only if the coordinator has that value or a newer one. | `OmitNewerValue` |
//!
//! Membership is managed outside this crate. The *membership epoch* increases whenever a replica is
//! replaced or loses its memory, and the caller must drop messages from other epochs.

mod acceptor;
mod ballot;
mod coordinator;
mod group;
mod history;
pub mod mutant;
mod one_round_read;
mod op_id;
mod parts;
mod rebuild;
mod register;
mod round;

pub use acceptor::{
    InMemoryReplica, Replica, ReplicaReply, ReplicaRequest, accept, handle, record,
};
pub use ballot::{Ballot, Incarnation};
pub use coordinator::{
    CancelOutcome, Coordinator, CoordinatorAction, OpOutcome, RegisterReply, RegisterRequest,
    Ticket,
};
pub use group::{MAX_REPLICAS, ReplicaGroup, ReplicaSet};
pub use history::{Gap, OpStatus, Origin, Proposal, Search, Shortcut, Steps};
pub use mcomp_mutant::mutant;
pub use one_round_read::{ReplicaVersion, is_chosen};
pub use op_id::OpId;
pub use parts::Parts;
pub use rebuild::Rebuild;
pub use register::{Applied, Change, Object, RESULTS, RecentResults, Register, Results, Value};
