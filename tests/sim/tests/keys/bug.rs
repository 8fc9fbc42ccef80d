//! Wrong versions of the protocol. Each of them leaves out one rule, or takes a tempting shortcut.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    None,

    // Claims.
    /// An attempt doesn't compare its digest with the claim's.
    NoDigest,
    /// An attempt with other values waits until the slot differs from its own claim.
    WaitsOnOwnDigest,
    /// An attempt returns as soon as it finds a claim.
    ClaimCountsAsFinished,
    /// A slot is taken with a plain write.
    ClaimWithoutSwap,
    /// A table is added before its predecessor is full, and new keys go to the newest known one.
    ClaimsInNewestTable,
    /// The claim is marked as finished before all servers have replied.
    FinishesAfterOneServer,
    /// The claim is marked as finished although a request has failed.
    FinishesAfterFailure,

    // Progress records.
    /// A record holds an offset in the array, so a second piece counts as applied.
    SkipsVisitedBlocks,
    /// Some attempts sort their stream by block.
    OrderDependsOnFraming,
    /// A server skips all elements for a block if the record covers the first of them.
    PartSkippedWhole,
    /// A server applies all elements for a block unless the record covers the last of them.
    PartAppliedWhole,
    /// A server executes a request whose position lies beyond the record.
    GapAccepted,
    /// A server checks the record before it locks it.
    CheckWithoutLock,
    /// A snapshot, or a server's death, can fall between a block and its record.
    RecordAfterBlock,

    // Resumes.
    /// A snapshot lacks a table that was created just before its cut.
    SnapshotOmitsNewestTable,
    /// A table stays writable with another split.
    BoundariesNotCompared,
    /// A table stays writable although its records lie on the wrong servers.
    PlacementNotCompared,
    /// Each table that matches the array is writable.
    MatchingTableIsWritable,
    /// An earlier series is writable again if it and all later tables match the array.
    EarlierSeriesThaws,
    /// The later tables of a series stay writable when its first table no longer matches.
    SeriesFreezesInPart,
    /// Only the records of frozen tables count, and not their digests.
    FrozenClaimsIgnored,
    /// Only the records of the key's previous claim are dropped.
    DropsOnlyNewestRecords,
    /// The records of earlier claims are dropped from the newest to the oldest.
    DropsNewestRecordsFirst,
    /// Old records are taken to count the streams of the current split.
    DropsByCurrentShards,

    // Replicas.
    /// An attempt applies a claim that it hasn't won.
    LoserApplies,
    /// A table with records stays writable in a cluster with replicas.
    ReplicasNotCompared,
    /// A call that was interrupted with replicas is resumed in a cluster without them.
    ResumesWithoutRecords,
    /// A batch waits for the claims that it has lost before it applies those that it has won.
    BatchWaitsFirst,

    // `forget` and `pending`.
    /// `forget` only frees the tables.
    NoTombstone,
    /// A call that sees the tombstone waits for `forget` to free the tables.
    OnlyForgetFrees,
    /// The command that frees the tables doesn't name the first one's generation.
    FreeNamesNoTable,
    /// `forget` doesn't list the tables afresh.
    ForgetUsesCachedList,
    /// An addition whose tables are freed after its claim starts again.
    RestartsAfterClaim,
    /// The successor of a freed table can become the first table, and inherits the old round.
    GrowthNamesNoPredecessor,
    /// `pending` doesn't list the tables afresh.
    PendingUsesCachedList,
    /// `pending` trusts tables that haven't been freed.
    PendingIgnoresTombstone,
    /// `pending` reads only the tables.
    PendingIgnoresLast,
    /// `pending` reads the last append after the tables.
    PendingReadsTablesFirst,

    // Appends.
    /// An appender that has lost the lock can still commit.
    CommitNotFenced,
    /// The length and the last append are written one after the other.
    CommitInTwoWrites,
    /// An appender that has found its key unfinished before it locks doesn't look again.
    LookupBeforeLock,
    /// An appender replaces the last append without copying it to its slot.
    LastNotCopied,
    /// An appender skips that copy if the slot isn't in a table that it knows.
    LastSoughtInCachedTables,
    /// An append without a key overwrites the last keyed one.
    PlainAppendClearsLast,
    /// A resume brings back only the length.
    SnapshotOmitsLastAppend,
    /// The last append still counts after a `forget`.
    RoundIgnored,
    /// A reservation names its rows, and counts as finished once the array is that long.
    RowsInReservation,
    /// An append that has added no rows binds its key to its values.
    ReservationHasDigest,
    /// An addition treats a reserved key as unused.
    AdditionIgnoresReservation,
}
