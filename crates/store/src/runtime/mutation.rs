//! Planted bugs, to check that the simulation finds them. They are compiled in only with the `mutations` feature, and each is off until it
//! is chosen.

/// A planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutation {
    /// A linearizable read skips the read barrier.
    StaleRead = 1,
    /// Log entries are acknowledged before they are synced.
    AckBeforeFsync,
    /// A truncation of the log does not reach the disk.
    LostTruncation,
    /// An expired lease is not revoked.
    ExpiredLeaseKept,
    /// Watch events of a batch with a compaction in it are dropped.
    WatchDroppedAtCompaction,
    /// A read uses a read index that was requested before it arrived.
    ReadIndexTooEarly,
    /// A vote is not synced, so that a restart forgets it.
    VoteForgotten,
    /// A write's fencing term is ignored.
    FenceIgnored,
    /// A renewal does not clear the lease's checkpoint.
    MarkNotCleared,
    /// The applied position is not stored with the state.
    PositionForgotten,
    /// The log is purged without flushing the state.
    SnapshotWithoutFlush,
    /// Watchers are not told that a snapshot has replaced the state.
    WatchMissesSnapshot,
    /// A forwarded write without a response is sent again.
    ForwardedTwice,
    /// A partitioned or deposed leader renews leases.
    DeposedRenews,
    /// The log writer continues after a failed write.
    WriteAfterFailure,
    /// A member that has lost its log skips the commit barrier.
    PromisesForgotten,
    /// A leader serves reads without confirmation from a quorum.
    NobodyAsked,
}

/// Every planted bug.
#[cfg(feature = "mutations")]
pub const MUTATIONS: [Mutation; 17] = [
    Mutation::StaleRead,
    Mutation::AckBeforeFsync,
    Mutation::LostTruncation,
    Mutation::ExpiredLeaseKept,
    Mutation::WatchDroppedAtCompaction,
    Mutation::ReadIndexTooEarly,
    Mutation::VoteForgotten,
    Mutation::FenceIgnored,
    Mutation::MarkNotCleared,
    Mutation::PositionForgotten,
    Mutation::SnapshotWithoutFlush,
    Mutation::WatchMissesSnapshot,
    Mutation::ForwardedTwice,
    Mutation::DeposedRenews,
    Mutation::WriteAfterFailure,
    Mutation::PromisesForgotten,
    Mutation::NobodyAsked,
];

#[cfg(feature = "mutations")]
mod chosen {
    use super::Mutation;
    use std::sync::atomic::{AtomicU8, Ordering};

    static CHOSEN: AtomicU8 = AtomicU8::new(0);

    /// Enables one bug in this process, or none.
    pub fn choose(mutation: Option<Mutation>) {
        CHOSEN.store(mutation.map_or(0, |mutation| mutation as u8), Ordering::Relaxed);
    }

    pub(crate) fn active(mutation: Mutation) -> bool {
        CHOSEN.load(Ordering::Relaxed) == mutation as u8
    }
}

#[cfg(feature = "mutations")]
pub(crate) use chosen::active;
#[cfg(feature = "mutations")]
pub use chosen::choose;

#[cfg(not(feature = "mutations"))]
pub(crate) const fn active(_mutation: Mutation) -> bool {
    false
}
