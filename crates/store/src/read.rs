//! The read path: read-index barriers for linearizable reads, read-your-writes for serializable ones, and the read thread pool.

pub(crate) mod linearizable;
pub(crate) mod own_writes;
pub(crate) mod pool;
mod quorum_check;
