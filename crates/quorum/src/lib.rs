//! Replicated blocks: each block is a linearizable register on 3 or 5 replicas.
//!
//! The algorithm is CASPaxos. A coordinator keeps its ballot from round to round, so a write normally takes one round
//! trip. A read takes one round trip if a majority has the same ballot.
//!
//! Promises, whatever messages are lost, late, repeated or reordered, while a majority of the replicas replies:
//! - Operations on a block are linearizable.
//! - Each operation is executed at most once, also if it is sent again to another replica.
//!
//! The rules, and the mutant that breaks each one:
//!
//! | rule | mutant |
//! |---|---|
//! | A read needs a majority with equal ballots. Otherwise the newest value is written back first. | `OneRoundRead` |
//! | Suspicion changes the order of requests, not the size of a majority. | `ShrunkQuorum` |
//! | A replica that has lost its memory does not vote. | `AmnesiacVoter` |
//! | A client that reads several replicas itself compares replies of one membership epoch only. | `ReadOverEpochs` |
//! | A value is changed only after a majority has promised the ballot. | `PatchByAbd` |
//! | The results of operations are part of the value. | `NoOpId` |
//! | An operation is not executed if its result may have been dropped. | `ShortMemory` |
//! | A rejected proposal may still become the value. | `NackIsFail` |
//! | A replica counts once. | `CountTwice` |
//! | Votes are valid in their membership epoch only. | `OldVotes` |
//! | A replica is rebuilt from so many others that each majority has a member among them. | `FillFromOne` |
//! | The coordinator's own replica accepts a ballot first, so that no restart reuses it. | `OthersFirst` |
//!
//! Leaves out the membership. The caller must drop messages of other membership epochs.

mod acceptor;
mod ballot;
mod coordinator;
mod dropped;
mod group;
pub mod mutant;
mod one_round_read;
mod op_id;
mod rebuild;
mod register;
mod round;

pub use acceptor::{InMemoryReplica, Replica, ReplicaReply, ReplicaRequest, accept, handle};
pub use ballot::{Ballot, Incarnation};
pub use coordinator::{
    CancelOutcome, Coordinator, CoordinatorAction, OpOutcome, RegisterReply, RegisterRequest, Ticket,
};
pub use dropped::DroppedResults;
pub use group::{MAX_REPLICAS, ReplicaGroup, ReplicaSet};
pub use one_round_read::{ReplicaVersion, is_chosen};
pub use op_id::OpId;
pub use rebuild::Rebuild;
pub use register::{Applied, Object, RESULTS, RecentResults, Register, Results};
