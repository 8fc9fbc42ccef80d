//! Lets replicas fill the gaps in each other's operation histories.
//!
//! After a rolling restart, each replica has missed some operations, but together they have seen
//! all of them. If our search for a retried operation runs into a gap, we ask the other replicas to
//! continue it. They reply with a *shortcut*: the operation's result, the fact that it is new, or
//! the position of their own next gap.
//!
//! The coordinator doesn't wait for these replies. It rejects the operation as expired, and the
//! client's next attempt gets further. We send the request ahead of the round's `Accept`, so a
//! replica answers it before the client sees the rejection.

use mcomp_quorum::{Ballot, Gap, OpId, Parts, Search, Shortcut};
use mcomp_wire::replica::{BlockMessage, BlockShortcut, ReplicaMessage, RetryId};

use super::block_contents::{BlockOpReply, packed, unpacked_results};
use super::{OutgoingBatch, Replicas};

impl Replicas {
    /// Asks the block's other replicas to continue a history search from the point where ours has a
    /// gap.
    #[cold]
    pub(super) fn request_shortcut(
        &self,
        home: u32,
        block: u64,
        gap: Gap,
        out: &mut OutgoingBatch<'_>,
    ) {
        let payload = ReplicaMessage::GetShortcut(gap.ballot.to_bits(), retry_id_of(gap));
        let servers = (0..self.replicas as u8).map(|replica| self.server(home, replica));
        for server in servers.filter(|server| *server != self.id) {
            out.push(
                server,
                &BlockMessage {
                    block,
                    attempt: 0,
                    payload,
                },
            );
        }
    }

    /// Searches our operation history on behalf of server `to`, and replies with what we find.
    /// Sends nothing if our history has the same gap.
    pub(super) fn send_shortcut(
        &self,
        to: u32,
        request: &BlockMessage<'_>,
        gap: Gap,
        out: &mut OutgoingBatch<'_>,
    ) {
        let block = request.block;
        let found = Search::shortcut(gap, |search| {
            self.shard(block).lock().history.search(block, search)
        });
        let Some(Shortcut {
            result,
            parent,
            expired_parts,
        }) = found
        else {
            return;
        };
        let result = result.map(|reply| packed(gap.id, reply));
        let results = result.as_slice().as_flattened();
        let shortcut = BlockShortcut {
            parent: parent.to_bits(),
            expired_parts: expired_parts.0,
            results,
        };
        let payload = ReplicaMessage::Shortcut(gap.ballot.to_bits(), retry_id_of(gap), shortcut);
        out.push(
            to,
            &BlockMessage {
                payload,
                ..*request
            },
        );
    }
}

fn retry_id_of(gap: Gap) -> RetryId {
    RetryId {
        session: gap.id.session,
        number: gap.id.number,
    }
}

/// Builds a history gap from its wire representation.
pub(super) fn gap_at(ballot: u64, RetryId { session, number }: RetryId) -> Gap {
    Gap {
        id: OpId { session, number },
        ballot: Ballot::from_bits(ballot),
    }
}

/// Builds a history shortcut from its wire representation.
pub(super) fn from_frame(shortcut: &BlockShortcut<'_>) -> Shortcut<BlockOpReply> {
    let result = unpacked_results(shortcut.results)
        .next()
        .map(|(_, reply)| reply);
    Shortcut {
        result,
        parent: Ballot::from_bits(shortcut.parent),
        expired_parts: Parts(shortcut.expired_parts),
    }
}
