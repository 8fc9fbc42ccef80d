//! Builds the network frames that carry messages to other replicas.
//!
//! For large requests, we don't copy block contents into the frame. The frames for all replicas
//! share the same buffers, and we pass those to the kernel with vectored IO.

use std::io::IoSlice;

use mcomp_net::{Connection, begin_frame};
use mcomp_quorum::Ballot;
use mcomp_wire::replica::{BLOCK_LEN, BlockMessage, Envelope, ReplicaMessage};
use mcomp_wire::{HEADER_LEN, Kind};

use super::FRAME_OVERHEAD;
use super::block_buffer::BlockBuffer;
use super::block_contents::to_step;

/// A frame under construction.
#[derive(Debug, Default)]
pub(super) struct OutgoingFrame {
    /// The frame's own bytes: space for the header, then the envelope and the messages.
    bytes: Vec<u8>,
    /// Block contents that aren't copied into `bytes`, each with the offset in `bytes` at which it
    /// is inserted when sending. Sorted by offset.
    shared: Vec<(usize, BlockBuffer)>,
    /// Whether the messages omit block contents, because the receiver is on this machine and reads
    /// them directly from our segment.
    refers_to_segment: bool,
    /// Number of blocks that the receiver will read from our segment.
    referred: usize,
    /// Number of messages that carry a change, each of which makes the receiver store a block.
    changes: usize,
}

/// The frame under construction for each destination server. There are only a few destinations, so
/// a linear search is faster than a map.
#[derive(Debug, Default)]
pub(super) struct FramesByServer(Vec<(u32, OutgoingFrame)>);

impl FramesByServer {
    /// Returns the frame for `server`, adding an empty one if necessary.
    pub(super) fn to(&mut self, server: u32) -> &mut OutgoingFrame {
        let at = self
            .0
            .iter()
            .position(|(to, _)| *to == server)
            .unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push((server, OutgoingFrame::default()));
        }
        &mut self.0[at].1
    }

    /// Removes all frames, and yields those that aren't empty.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (u32, OutgoingFrame)> {
        self.0.drain(..).filter(|(_, frame)| !frame.is_empty())
    }
}

impl OutgoingFrame {
    /// Starts a frame, reserving `room` bytes for messages.
    pub(super) fn new(envelope: &Envelope, room: usize) -> OutgoingFrame {
        let mut bytes = Vec::with_capacity(FRAME_OVERHEAD + room);
        begin_frame(&mut bytes);
        envelope.emit(&mut bytes);
        OutgoingFrame {
            bytes,
            ..OutgoingFrame::default()
        }
    }

    /// Starts a frame for `count` blocks whose contents won't be copied into it, because they are
    /// either shared or read from our segment by the receiver.
    pub(super) fn for_blocks(
        envelope: &Envelope,
        count: usize,
        refers_to_segment: bool,
    ) -> OutgoingFrame {
        let shared = Vec::with_capacity(if refers_to_segment { 0 } else { count });
        let frame = OutgoingFrame::new(envelope, count * (BlockMessage::MAX - BLOCK_LEN));
        OutgoingFrame {
            shared,
            refers_to_segment,
            ..frame
        }
    }

    /// Returns whether this is still a default value, without even a header.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn refers_to_segment(&self) -> bool {
        self.refers_to_segment
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len() + self.shared.len() * BLOCK_LEN
    }

    /// Returns the frame's length plus an allowance for the blocks that the receiver stores without
    /// receiving them, as a measure of how much work the frame causes.
    pub(super) fn weight(&self) -> usize {
        self.len() + self.referred * BLOCK_LEN + self.changes * BLOCK_LEN / 4
    }

    pub(super) fn push(&mut self, message: &BlockMessage<'_>) {
        if let ReplicaMessage::AcceptChange(..) | ReplicaMessage::AcceptChangeLazy(..) =
            message.payload
        {
            self.changes += 1;
        }
        message.emit(&mut self.bytes);
    }

    /// Adds a message without copying its block contents, which the caller passes as `contents`.
    pub(super) fn push_sharing(&mut self, message: &BlockMessage<'_>, contents: &BlockBuffer) {
        if self.refers_to_segment {
            self.referred += 1;
            return self.push(&referring(*message));
        }
        if message.emit_head(&mut self.bytes).is_some() {
            self.shared.push((self.bytes.len(), contents.clone()));
        }
    }

    /// Fills in the header for sending this frame on `connection`.
    pub(super) fn finish(&mut self, connection: &Connection, number: u64) {
        let header = connection.header(Kind::Replicas, number);
        if self.shared.is_empty() {
            return connection.finish_frame(&mut self.bytes, 0, header);
        }
        let mut parts = Vec::with_capacity(2 * self.shared.len() + 1);
        self.for_each_part(|part| parts.push(part));
        parts[0] = &parts[0][HEADER_LEN..];
        let header = header.for_parts(&parts, connection.handshake().checksum);
        self.bytes[..HEADER_LEN].copy_from_slice(&header.emit());
    }

    /// Calls `visit` with each slice of the frame, in the order in which they are sent.
    fn for_each_part<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        let mut from = 0;
        for (at, contents) in &self.shared {
            visit(&self.bytes[from..*at]);
            visit(&contents[..]);
            from = *at;
        }
        visit(&self.bytes[from..]);
    }
}

/// Converts an `Accept` message into one that tells the receiver to read the value from our
/// segment. Other messages are unchanged.
fn referring(message: BlockMessage<'_>) -> BlockMessage<'_> {
    let payload = match message.payload {
        ReplicaMessage::Accept(ballot, value) => {
            ReplicaMessage::AcceptFromSegment(ballot, to_step(Ballot::from_bits(ballot), &value))
        }
        ReplicaMessage::AcceptLazy(ballot, value) => ReplicaMessage::AcceptFromSegmentLazy(
            ballot,
            to_step(Ballot::from_bits(ballot), &value),
        ),
        payload => payload,
    };
    BlockMessage { payload, ..message }
}

/// Calls `send` with the bytes of `frames` as IO slices. The common case of a single contiguous
/// frame needs no allocation.
pub(super) fn with_slices<T>(
    frames: &[OutgoingFrame],
    send: impl FnOnce(&mut [IoSlice<'_>]) -> T,
) -> T {
    match frames {
        [OutgoingFrame { bytes, shared, .. }] if shared.is_empty() => {
            send(&mut [IoSlice::new(bytes)])
        }
        _ => {
            let mut slices =
                Vec::with_capacity(frames.iter().map(|frame| 2 * frame.shared.len() + 1).sum());
            for frame in frames {
                frame.for_each_part(|part| slices.push(IoSlice::new(part)));
            }
            send(&mut slices)
        }
    }
}

#[cfg(test)]
mod tests {
    use mcomp_wire::Role;
    use mcomp_wire::replica::{BlockFence, BlockValue};
    use uuid::Uuid;

    use super::*;
    use crate::test_support::Running;

    #[test]
    fn shared_contents_are_sent_at_their_place() {
        let running = Running::start();
        let envelope = Envelope {
            from: 1,
            epoch: 2,
            restore_epoch: 3,
            cut_epoch: 4,
            is_paused: false,
            can_read_segment: false,
            hears_receiver: false,
        };
        let mut copied = OutgoingFrame::new(&envelope, 0);
        let mut sharing = OutgoingFrame::new(&envelope, 0);
        for block in 0..5 {
            let contents = BlockBuffer::copied(&[block as u8; BLOCK_LEN]);
            let fences = [BlockFence::default(); 2];
            let page = Some(&*contents);
            let value = BlockValue {
                clock: 1,
                expired_up_to: 0,
                generation: 0,
                was_allocated: false,
                is_handle_only: false,
                fences,
                parent: 4,
                expired_parts: [0; 4],
                added: 1,
                results: &[7; 33],
                page,
            };
            let message = BlockMessage {
                block,
                attempt: 9,
                payload: ReplicaMessage::Accept(5, value),
            };
            copied.push(&message);
            sharing.push_sharing(&message, &contents);
            if block % 2 == 0 {
                let message = BlockMessage {
                    block,
                    attempt: 9,
                    payload: ReplicaMessage::GetBallot,
                };
                copied.push(&message);
                sharing.push(&message);
            }
            assert_eq!(copied.len(), sharing.len());
        }
        let connection = running.connect_as(Role::Node, Uuid::nil()).unwrap();
        let frames = [copied, sharing].map(|mut frame| {
            frame.finish(&connection, 1);
            with_slices(&[frame], |slices| {
                slices
                    .iter()
                    .flat_map(|part| part.to_vec())
                    .collect::<Vec<u8>>()
            })
        });
        assert_eq!(frames[0], frames[1]);
    }
}
