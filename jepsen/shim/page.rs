//! Layout of the shared memory page that controls the shim: its size in bytes, and the indexes of its 8-byte slots. The harness and the
//! shim both compile this file.

pub const PAGE: usize = 4096;
pub const SYNC_DELAY_MICROS: usize = 0;
pub const SYNC_ERROR: usize = 1;
pub const WRITE_ERROR: usize = 2;
pub const CLOCK_OFFSET_NANOS: usize = 3;
pub const HANGS: usize = 4;
