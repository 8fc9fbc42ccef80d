//! Replicated blocks: each block is a linearizable register on 3 or 5 replicas.
//!
//! The algorithm is CASPaxos. A coordinator keeps its ballot from round to round, so a write
//! normally takes one round trip. A read takes one round trip if a majority has the same ballot.
//!
//! # Example
//!
//! Servers 0, 1 and 2 have the replicas of a block that contains the number 0. Their incarnations
//! are 1, 2 and 3. A ballot is written `number.incarnation`. Each replica stores the ballot that it
//! has *promised*, and the ballot and value that it has *accepted*. It rejects all ballots below
//! the promised one.
//!
//! 1. A client asks server 0 to add 5. Server 0 is now the *coordinator*. It promises ballot 0.1,
//!    and sends `Prepare(0.1)`. Server 1 replies `Promise(0.0, value 0)`. Two of three are a
//!    majority, so no lower ballot can change the block any more. Server 0 adds 5, accepts the
//!    result, and sends `Accept(0.1, value 5)`. After the first `Accepted` the value is final, and
//!    the client gets its reply.
//! 2. The client asks server 0 to add 2. Each replica has promised 1.1 when it accepted 0.1, so
//!    server 0 sends `Accept(1.1, value 7)` at once. The message reaches only server 1. Then server
//!    0 dies, and the client gets no reply.
//!
//! | replica | promised | accepted | value | results in the value |
//! |---|---|---|---|---|
//! | 0 (dead) | 2.1 | 1.1 | 7 | both adds |
//! | 1 | 2.1 | 1.1 | 7 | both adds |
//! | 2 | 1.1 | 0.1 | 5 | the first add |
//!
//! 3. The client repeats the add at server 2, with the same [`OpId`]. Server 2 sends
//!    `Prepare(1.3)`, and gets `Nack(2.1)`. After a delay it sends `Prepare(2.3)`, and gets
//!    `Promise(1.1, value 7)`. Any two majorities share a replica, so the value with the highest
//!    accepted ballot contains every final write. This value has a result for the id. So server 2
//!    adds nothing, sends `Accept(2.3, value 7)`, and returns the stored result.
//! 4. A client reads at server 1, which sends `GetBallot` to server 2. The reply `Ballot(2.3)`
//!    equals its own ballot, so 7 is final. With different ballots, server 1 would first run both
//!    phases to write the newest value back.
//!
//! `tests/scripts/example.txt` runs these steps.
//!
//! # Rules
//!
//! Promises, whatever messages are lost, late, repeated or reordered, while a majority of the
//! replicas replies:
//! - Operations on a block are linearizable.
//! - Each operation is executed at most once, also if it is sent again to another replica.
//! - A repeated operation gets its first result from each replica that has seen all proposals since
//!   then ([`Steps`]).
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
//! | A dropped result counts only if an ancestor of the value has it. | `AnyBranch` |
//! | An operation is new only if the history has every ancestor since its number. | `SkipGap` |
//! | An operation stays expired on the parts of a block that have a new owner, even if it is new. | `PastExpiry` |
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
mod group;
mod history;
pub mod mutant;
mod one_round_read;
mod op_id;
mod rebuild;
mod register;
mod round;

pub use acceptor::{InMemoryReplica, Replica, ReplicaReply, ReplicaRequest, accept, handle};
pub use ballot::{Ballot, Incarnation};
pub use coordinator::{
    CancelOutcome, Coordinator, CoordinatorAction, OpOutcome, RegisterReply, RegisterRequest,
    Ticket,
};
pub use group::{MAX_REPLICAS, ReplicaGroup, ReplicaSet};
pub use history::{Gap, Origin, Proposal, Recalled, Search, Shortcut, Steps};
pub use mcomp_mutant::mutant;
pub use one_round_read::{ReplicaVersion, is_chosen};
pub use op_id::OpId;
pub use rebuild::Rebuild;
pub use register::{Applied, Object, RESULTS, RecentResults, Register, Results, Value};
