//! Snapshots: the whole state as one byte stream. The same format is sent to lagging members and saved as a backup.

mod format;
pub(crate) mod info;
mod send;

pub(crate) use format::{ChunkSink, Decoder, HeaderSender, Loader, SnapshotHeader, receive, stream_rows};
pub(crate) use send::{Encoder, Receiver, send};
