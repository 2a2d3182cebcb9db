//! Container logs: the CRI log `format`, a `reader` that tails and follows, `rotation`, and the `links` that log collectors read.

mod format;
mod links;
mod reader;
mod rotation;

pub use format::LogOptions;
pub use links::{link, unlink};
pub use reader::{IsRunning, Reader, last_lines};
pub use rotation::{old_files, rotate};
