//! The calls and the clusters of a search. Each scenario combines only a few features, because the
//! number of states multiplies with each.

use Call::{Forget, Pending, PlainAppend};

pub(super) type Key = char;
/// Stands for the index and the values of a call, and also for their digest. The letter is the
/// index. In upper case, the call has other values for that index, and doesn't check values.
pub(super) type Values = char;

pub(super) const SERVERS: usize = 2;

/// One attempt at a call, by a process of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Add {
        key: Key,
        values: Values,
        /// The number of elements in each request.
        request_len: usize,
    },
    Append {
        key: Key,
        values: Values,
    },
    PlainAppend,
    Pending(Key),
    Forget,
}

impl Call {
    pub(super) fn key(self) -> Option<Key> {
        match self {
            Call::Add { key, .. } | Call::Append { key, .. } | Pending(key) => Some(key),
            PlainAppend | Forget => None,
        }
    }

    pub(super) fn values(self) -> Option<Values> {
        match self {
            Call::Add { values, .. } | Call::Append { values, .. } => Some(values),
            PlainAppend | Pending(_) | Forget => None,
        }
    }
}

/// How the array lies in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Layout {
    /// The first block on server 1.
    pub(super) boundary: u8,
    pub(super) has_replicas: bool,
    /// Whether the resume has put the records of the first table on the wrong servers.
    pub(super) misplaces_first_table: bool,
}

impl Layout {
    pub(super) fn server_of(self, block: u8) -> usize {
        usize::from(block >= self.boundary)
    }
}

const SPLIT: Layout = Layout {
    boundary: 2,
    has_replicas: false,
    misplaces_first_table: false,
};
const OTHER_SPLIT: Layout = Layout {
    boundary: 1,
    ..SPLIT
};
const REPLICATED: Layout = Layout {
    has_replicas: true,
    ..SPLIT
};
const MISPLACED: Layout = Layout {
    misplaces_first_table: true,
    ..SPLIT
};

pub(super) struct Scenario {
    /// The calls begin and take their steps in any order.
    pub(super) calls: &'static [Call],
    /// The block of each element of an addition, in the canonical order. Scenarios with appends
    /// have one element, which also stands for an append's row.
    pub(super) blocks: &'static [u8],
    /// The first cluster, and those in which its snapshots are resumed, one after the other.
    pub(super) layouts: &'static [Layout],
    /// Whether the other calls begin only when the first one has ended, to save states.
    pub(super) first_call_runs_alone: bool,
    /// Whether a server can fail a request at any block.
    pub(super) has_failing_requests: bool,
    /// Whether calls 0 and 1 form a batch, and also 2 and 3.
    pub(super) has_batches: bool,
}

/// Two pieces, `[0, 1, 2]` and `[0, 2]`. So the streams don't ascend, and one of them has the same
/// block twice in a row, which a long request applies in one step.
const TWO_PIECES: &[u8] = &[0, 1, 2, 0, 2];
const ONE_BLOCK_ON_EACH_SERVER: &[u8] = &[0, 2];

const BASE: Scenario = Scenario {
    calls: &[],
    blocks: &[0],
    layouts: &[SPLIT],
    first_call_runs_alone: false,
    has_failing_requests: false,
    has_batches: false,
};

/// An addition that sends one request to each server.
const fn add(key: Key, values: Values) -> Call {
    add_in_requests_of(TWO_PIECES.len(), key, values)
}

const fn add_in_requests_of(request_len: usize, key: Key, values: Values) -> Call {
    Call::Add {
        key,
        values,
        request_len,
    }
}

const fn append(key: Key, values: Values) -> Call {
    Call::Append { key, values }
}

/// Attempts that are framed differently.
pub(super) const ATTEMPTS: Scenario = Scenario {
    calls: &[
        add('k', 'a'),
        add_in_requests_of(1, 'k', 'a'),
        add_in_requests_of(2, 'k', 'a'),
    ],
    blocks: TWO_PIECES,
    ..BASE
};

/// One of the attempts has other values.
pub(super) const OTHER_VALUES: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), add('k', 'b')],
    blocks: ONE_BLOCK_ON_EACH_SERVER,
    ..BASE
};

/// Attempts that don't check their values meet one that does, and one with another index.
pub(super) const UNCHECKED_VALUES: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'A'), add('k', 'B')],
    ..REPLICAS
};

/// The same for appends.
pub(super) const UNCHECKED_ROWS: Scenario = Scenario {
    calls: &[append('k', 'r'), append('k', 'R'), append('k', 'S')],
    ..BASE
};

/// Any request can fail, while its successors are already on their way.
pub(super) const PIPELINES: Scenario = Scenario {
    calls: &[
        add_in_requests_of(1, 'k', 'a'),
        add_in_requests_of(2, 'k', 'a'),
        Pending('k'),
    ],
    blocks: TWO_PIECES,
    has_failing_requests: true,
    ..BASE
};

/// Two keys compete for slots, so the tables grow.
pub(super) const GROWTH: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), add('j', 'a'), Pending('k')],
    ..BASE
};

/// A job is resumed with the same split, so its tables stay writable.
pub(super) const ONE_RESUME: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a')],
    blocks: TWO_PIECES,
    layouts: &[SPLIT, SPLIT],
    ..BASE
};

/// A job moves to another split and back.
pub(super) const RESUMES: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), add('k', 'a')],
    blocks: TWO_PIECES,
    layouts: &[SPLIT, OTHER_SPLIT, SPLIT],
    ..BASE
};

/// After a resume, a key is used with other values, and a second key needs a slot.
pub(super) const RESUME_WITH_OTHERS: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'b'), add('j', 'a')],
    layouts: &[SPLIT, OTHER_SPLIT],
    ..BASE
};

/// A table is frozen although its boundaries match, and after the next resume it matches the array
/// again, as do its successors.
pub(super) const THAW: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), add('k', 'a'), add('j', 'a')],
    layouts: &[SPLIT, SPLIT, MISPLACED, SPLIT],
    first_call_runs_alone: true,
    ..BASE
};

/// A snapshot is restored into a cluster with replicas, and back.
pub(super) const REPLICAS: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), add('k', 'a')],
    blocks: ONE_BLOCK_ON_EACH_SERVER,
    layouts: &[SPLIT, REPLICATED, SPLIT],
    ..BASE
};

/// With replicas, two batches can each win one of their claims.
pub(super) const BATCHES: Scenario = Scenario {
    calls: &[add('k', 'a'), add('j', 'a'), add('j', 'a'), add('k', 'a')],
    layouts: &[REPLICATED],
    has_batches: true,
    ..BASE
};

/// Attempts run before, during and after a `forget`.
pub(super) const FORGET: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), Forget],
    blocks: ONE_BLOCK_ON_EACH_SERVER,
    ..BASE
};

/// `pending` runs beside a `forget`, which might die halfway.
pub(super) const FORGET_AND_PENDING: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), Forget, Pending('k')],
    first_call_runs_alone: true,
    ..BASE
};

/// A second `forget` might know only the tables that the first one has freed.
pub(super) const FORGET_TWICE: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), Forget, Forget],
    first_call_runs_alone: true,
    ..BASE
};

/// A snapshot can fall between the two steps of a `forget`.
pub(super) const FORGET_AND_RESUME: Scenario = Scenario {
    calls: &[add('k', 'a'), add('k', 'a'), Forget],
    layouts: &[SPLIT, OTHER_SPLIT],
    ..BASE
};

/// The tables grow during a `forget`.
pub(super) const FORGET_AND_GROWTH: Scenario = Scenario {
    calls: &[add('j', 'a'), add('k', 'a'), add('k', 'a'), Forget],
    first_call_runs_alone: true,
    ..BASE
};

/// Appenders take the lock from each other, and don't know each other's tables.
pub(super) const APPENDS: Scenario = Scenario {
    calls: &[
        append('k', 'r'),
        append('k', 'r'),
        append('j', 'r'),
        Pending('j'),
    ],
    ..BASE
};

/// Appends without a key come between two attempts.
pub(super) const PLAIN_APPENDS: Scenario = Scenario {
    calls: &[append('k', 'r'), append('k', 'r'), PlainAppend, PlainAppend],
    ..BASE
};

/// A key is used for other rows, and for an addition.
pub(super) const APPENDS_WITH_OTHERS: Scenario = Scenario {
    calls: &[append('k', 'r'), append('k', 's'), add('k', 'a')],
    ..BASE
};

/// `pending` looks for a key while it moves from the length's block to its slot, also in a frozen
/// table.
pub(super) const APPENDS_AND_PENDING: Scenario = Scenario {
    calls: &[append('k', 'r'), append('j', 'r'), Pending('k')],
    layouts: &[SPLIT, REPLICATED],
    ..BASE
};

/// The last keyed append outlives the tables that `forget` frees.
pub(super) const APPENDS_AND_FORGET: Scenario = Scenario {
    calls: &[append('k', 'r'), append('k', 'r'), append('j', 'r'), Forget],
    first_call_runs_alone: true,
    ..BASE
};

/// The first append itself overlaps a `forget`.
pub(super) const APPEND_DURING_FORGET: Scenario = Scenario {
    calls: &[append('k', 'r'), append('k', 'r'), Forget],
    ..BASE
};
