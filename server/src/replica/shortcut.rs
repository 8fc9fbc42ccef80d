//! Messages by which replicas close the gaps of each other's histories.
//!
//! After all replicas have restarted in turn, each one lacks some steps, but together they have
//! all. A coordinator does not wait for a shortcut. It rejects the operation as expired, and the
//! next attempt of the client gets further. The request precedes the Accept of the round, so a
//! replica replies to it before the client gets the rejection.

use mcomp_quorum::{Ballot, Gap, OpId, Search, Shortcut};
use mcomp_wire::replica::{BlockMessage, BlockShortcut, ReplicaMessage, RetryId};

use super::block_contents::{BlockOpReply, packed, unpacked_results};
use super::{OutgoingBatch, Replicas};

impl Replicas {
    /// Asks the other replicas of a block to search from a gap on.
    #[cold]
    pub(super) fn request_shortcut(
        &self,
        home: u32,
        block: u64,
        gap: Gap,
        out: &mut OutgoingBatch<'_>,
    ) {
        let word = ReplicaMessage::GetShortcut(gap.ballot.to_bits(), retry_id_of(gap));
        let servers = (0..self.replicas as u8).map(|replica| self.server(home, replica));
        for server in servers.filter(|server| *server != self.id) {
            out.push(
                server,
                &BlockMessage {
                    block,
                    attempt: 0,
                    word,
                },
            );
        }
    }

    /// Searches for another server. There is no reply if this history has the same gap.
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
            expired_parts,
            results,
        };
        let word = ReplicaMessage::Shortcut(gap.ballot.to_bits(), retry_id_of(gap), shortcut);
        out.push(to, &BlockMessage { word, ..*request });
    }
}

fn retry_id_of(gap: Gap) -> RetryId {
    RetryId {
        session: gap.id.session,
        number: gap.id.number,
    }
}

/// Makes a gap from the form of a frame.
pub(super) fn gap_at(ballot: u64, RetryId { session, number }: RetryId) -> Gap {
    Gap {
        id: OpId { session, number },
        ballot: Ballot::from_bits(ballot),
    }
}

/// Makes a shortcut from the form of a frame.
pub(super) fn from_frame(shortcut: &BlockShortcut<'_>) -> Shortcut<BlockOpReply> {
    let result = unpacked_results(shortcut.results)
        .next()
        .map(|(_, reply)| reply);
    Shortcut {
        result,
        parent: Ballot::from_bits(shortcut.parent),
        expired_parts: shortcut.expired_parts,
    }
}
