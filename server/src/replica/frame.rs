//! A frame for another replica, until it is sent.
//!
//! The contents of many blocks are not copied into the frame. They stay where they are, shared with
//! frames for other servers, and the kernel takes them from there.

use std::io::IoSlice;

use mcomp_net::{Connection, begin_frame};
use mcomp_quorum::Ballot;
use mcomp_wire::replica::{BLOCK_LEN, BlockMessage, Envelope, ReplicaMessage};
use mcomp_wire::{HEADER_LEN, Kind};

use super::FRAME_OVERHEAD;
use super::block_buffer::BlockBuffer;
use super::block_contents::to_step;

/// A frame that may still grow.
#[derive(Debug, Default)]
pub(super) struct OutgoingFrame {
    /// Room for the header, the envelope, the messages, and at last the MAC.
    bytes: Vec<u8>,
    /// Shared contents, each with the offset in `bytes` before which it belongs. The offsets rise.
    shared: Vec<(usize, BlockBuffer)>,
    /// Whether messages refer to contents in this server's segment, where the receiver reads them.
    refers_to_segment: bool,
    /// Number of such contents.
    referred: usize,
}

/// The frames that grow for the receivers of a batch. These are a few neighbours, so a list is the
/// fastest map.
#[derive(Debug, Default)]
pub(super) struct FramesByServer(Vec<(u32, OutgoingFrame)>);

impl FramesByServer {
    /// The frame for a server. It is empty at first.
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

    /// Takes all frames that were begun.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (u32, OutgoingFrame)> {
        self.0.drain(..).filter(|(_, frame)| !frame.is_empty())
    }
}

impl OutgoingFrame {
    /// Makes a frame with room for `room` bytes of messages.
    pub(super) fn new(envelope: &Envelope, room: usize) -> OutgoingFrame {
        let mut bytes = Vec::with_capacity(FRAME_OVERHEAD + room);
        begin_frame(&mut bytes);
        envelope.emit(&mut bytes);
        OutgoingFrame {
            bytes,
            ..OutgoingFrame::default()
        }
    }

    /// Makes a frame with room for the messages of `count` blocks, whose contents are shared, or
    /// read from the segment.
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

    /// Whether the frame was not begun.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn refers_to_segment(&self) -> bool {
        self.refers_to_segment
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len() + self.shared.len() * BLOCK_LEN
    }

    /// Length of the frame with the contents that the receiver reads from the segment. They are
    /// work for it as well.
    pub(super) fn weight(&self) -> usize {
        self.len() + self.referred * BLOCK_LEN
    }

    pub(super) fn push(&mut self, message: &BlockMessage<'_>) {
        message.emit(&mut self.bytes);
    }

    /// Adds a message without copying `contents`, which are those of the message.
    pub(super) fn push_sharing(&mut self, message: &BlockMessage<'_>, contents: &BlockBuffer) {
        if self.refers_to_segment {
            self.referred += 1;
            return self.push(&referring(*message));
        }
        if message.emit_head(&mut self.bytes).is_some() {
            self.shared.push((self.bytes.len(), contents.clone()));
        }
    }

    /// Adds the header and the MAC. The frame must be the next one that is sent over the
    /// connection.
    pub(super) fn finish(&mut self, connection: &mut Connection, number: u64) {
        let header = connection.header(Kind::Replicas, number);
        if self.shared.is_empty() {
            return connection.finish_frame(&mut self.bytes, 0, header);
        }
        let mut parts = Vec::with_capacity(2 * self.shared.len() + 1);
        self.for_each_part(|part| parts.push(part));
        parts[0] = &parts[0][HEADER_LEN..];
        let (header, mac) = connection.finish_parts(header, &parts);
        self.bytes[..HEADER_LEN].copy_from_slice(&header.emit());
        self.bytes.extend(mac.iter().flatten());
    }

    /// All bytes in order.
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

/// Converts a message with a value into one that refers to the value in this server's segment.
fn referring(message: BlockMessage<'_>) -> BlockMessage<'_> {
    let word = match message.word {
        ReplicaMessage::Accept(ballot, value) => {
            ReplicaMessage::AcceptFromSegment(ballot, to_step(Ballot::from_bits(ballot), &value))
        }
        ReplicaMessage::AcceptLazy(ballot, value) => ReplicaMessage::AcceptFromSegmentLazy(
            ballot,
            to_step(Ballot::from_bits(ballot), &value),
        ),
        word => word,
    };
    BlockMessage { word, ..message }
}

/// Calls `send` with the bytes of frames. Usually there is one frame in one piece.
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
            is_held: false,
            reads_yours: false,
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
                fences,
                parent: 4,
                expired_parts: 0,
                added: 1,
                results: &[7; 33],
                page,
            };
            let message = BlockMessage {
                block,
                attempt: 9,
                word: ReplicaMessage::Accept(5, value),
            };
            copied.push(&message);
            sharing.push_sharing(&message, &contents);
            if block % 2 == 0 {
                let message = BlockMessage {
                    block,
                    attempt: 9,
                    word: ReplicaMessage::GetBallot,
                };
                copied.push(&message);
                sharing.push(&message);
            }
            assert_eq!(copied.len(), sharing.len());
        }
        let mut connection = running.connect_as(Role::Node, Uuid::nil()).unwrap();
        let frames = [copied, sharing].map(|mut frame| {
            frame.finish(&mut connection, 1);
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
