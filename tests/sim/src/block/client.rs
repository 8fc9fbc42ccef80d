//! A client. It executes one operation after the other, and repeats each one at other replicas
//! until it has a reply.

use fastrand::Rng;
use mcomp_quorum::{OpId, OpOutcome, ReplicaVersion, is_chosen};

use super::object::{FIELDS, Fields, Told, Wish};

/// Maximum number of requests for one operation.
const TRIES: u32 = 4;

/// An operation without a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) wish: Wish,
    pub(super) number: u64,
    pub(super) asked_at: u64,
    pub(super) tries: u32,
    /// The replica that got the last request.
    pub(super) of: u8,
}

/// One client.
#[derive(Debug)]
pub(super) struct Client {
    session: u64,
    /// Highest number that it has used or seen.
    clock: u64,
    pub(super) asked: Option<Asked>,
    pub(super) left: u32,
    /// Replies of the replicas, while it reads without a coordinator.
    stands: Option<Vec<(ReplicaVersion, Fields)>>,
}

/// Next step of a client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Send a request to this replica.
    Ask(u8),
    /// Start another operation. The outcome of this one is unknown.
    GiveUp,
    /// Start another operation. This one was not executed.
    Drop,
}

impl Client {
    pub(super) fn new(session: u64, left: u32) -> Client {
        Client {
            session,
            clock: 0,
            asked: None,
            left,
            stands: None,
        }
    }

    pub(super) fn id(&self, number: u64) -> OpId {
        OpId {
            session: self.session,
            number,
        }
    }

    /// Starts the next operation at a replica.
    pub(super) fn begin(&mut self, now: u64, of: u8, rng: &mut Rng) {
        self.left -= 1;
        self.clock += 1;
        let wish = wish(rng);
        self.asked = Some(Asked {
            wish,
            number: self.clock,
            asked_at: now,
            tries: 1,
            of,
        });
        self.stands = rng.bool().then(Vec::new);
    }

    /// Whether it reads from a majority itself, without a coordinator.
    pub(super) fn asks_all(&self) -> bool {
        self.stands.is_some()
    }

    /// Handles the reply of a replica. Returns the value if a majority has the same one.
    pub(super) fn seen(
        &mut self,
        replicas: u8,
        number: u64,
        stand: ReplicaVersion,
        fields: Fields,
    ) -> Option<Option<Fields>> {
        self.asked
            .filter(|asked| asked.number == number && asked.tries == 1)?;
        let stands = self.stands.as_mut()?;
        stands.push((stand, fields));
        if stands.len() <= usize::from(replicas / 2) {
            return None;
        }
        let stands = self.stands.take()?;
        let agreed = is_chosen(replicas, stands.iter().map(|(stand, _)| *stand));
        Some(agreed.then(|| stands[0].1.clone()))
    }

    /// Handles a timeout. If it may not give up, it repeats the request forever.
    pub(super) fn timed_out(&mut self, replicas: u8, may_give_up: bool) -> Next {
        let asked = self.asked.as_mut().expect("the client has sent a request");
        if asked.tries >= TRIES && may_give_up {
            return Next::GiveUp;
        }
        asked.tries += 1;
        asked.of = (asked.of + 1) % replicas;
        Next::Ask(asked.of)
    }

    /// Handles the reply to an operation. Returns the result, or `None` if the client continues to
    /// wait or has a reply already.
    pub(super) fn told(
        &mut self,
        number: u64,
        outcome: OpOutcome<Fields>,
    ) -> Option<Result<Told, Next>> {
        let asked = self.asked.as_mut().filter(|asked| asked.number == number)?;
        let was_asked_once = asked.tries == 1;
        match outcome {
            OpOutcome::Wrote { reply, clock } => {
                self.clock = self.clock.max(clock);
                Some(Ok(reply))
            }
            OpOutcome::Read(fields) => Some(Ok(Told::Holds(fields))),
            OpOutcome::RetryExpired { was_tried, clock } => {
                self.clock = self.clock.max(clock);
                if was_tried || !was_asked_once {
                    // The history of the next replica may have the result.
                    return (asked.tries >= TRIES).then_some(Err(Next::GiveUp));
                }
                // The operation was not executed, so it is repeated with another number.
                self.clock += 1;
                asked.number = self.clock;
                Some(Err(Next::Ask(asked.of)))
            }
            // Other replicas may have executed it.
            OpOutcome::NotApplied if !was_asked_once => None,
            OpOutcome::NotApplied | OpOutcome::Rejected => Some(Err(Next::Drop)),
        }
    }
}

fn wish(rng: &mut Rng) -> Wish {
    let field = rng.usize(..FIELDS);
    match rng.u32(..8) {
        0..3 => Wish::Read,
        3..5 => Wish::Patch(field, rng.u32(1..1000)),
        5..7 => Wish::Add(field),
        _ => Wish::Swap(field, rng.u32(..3), rng.u32(1..1000)),
    }
}
