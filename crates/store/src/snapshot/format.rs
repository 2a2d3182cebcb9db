//! The snapshot format, and its encoder and decoder.
//!
//! A snapshot is `TRICSNAP`, a format number, a header with the cluster id and the applied position, the rows of each table, a zero byte,
//! the row count, and a SHA-256 of everything before it.

use crate::engine::Engine;
use crate::runtime::host;
use crate::state::position::Position;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use ring::digest::{Context, SHA256};
use std::io;
use std::sync::Arc;
use tricorn_mvcc::{Change, Reader, Table};
use tricorn_proto::peer;

const MAGIC: &[u8; 8] = b"TRICSNAP";
/// The only snapshot format that this version reads and writes.
const FORMAT: u32 = 2;
/// The size of a sent chunk, and so the unit of throttling.
const CHUNK_BYTES: usize = 64 << 10;
/// Bytes of received rows in one engine write.
const WRITE_BATCH_BYTES: usize = 512 << 10;
const CHECKSUM_BYTES: usize = 32;
/// The largest plausible key or value.
const MAX_FIELD_BYTES: usize = 1 << 30;

/// The cluster and the position that a snapshot covers.
#[derive(Clone, Default)]
pub(crate) struct SnapshotHeader {
    pub cluster_id: u64,
    pub revision: i64,
    pub position: Position,
}

impl SnapshotHeader {
    fn encode(&self) -> Bytes {
        let meta = self.position.to_wire().encode_to_vec();
        let mut out = BytesMut::with_capacity(meta.len() + 32);
        out.put_slice(MAGIC);
        out.put_u32(FORMAT);
        out.put_u64(self.cluster_id);
        out.put_i64(self.revision);
        out.put_u32(u32::try_from(meta.len()).unwrap_or(u32::MAX));
        out.put_slice(&meta);
        out.freeze()
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged snapshot: {what}"))
}

/// Receives the header once the encoder has opened its view.
pub(crate) type HeaderSender = tokio::sync::oneshot::Sender<SnapshotHeader>;
/// Takes the next chunk. It may pause, and fails once the receiver has gone. An empty chunk only does those two things.
pub(crate) type ChunkSink<'a> = &'a mut dyn FnMut(io::Result<Bytes>) -> io::Result<()>;

struct Sender<'a> {
    chunks: ChunkSink<'a>,
    buffer: BytesMut,
    digest: Context,
}

impl Sender<'_> {
    fn pass(&mut self, all: bool) -> io::Result<()> {
        if self.buffer.is_empty() || (!all && self.buffer.len() < CHUNK_BYTES) {
            return Ok(());
        }
        let chunk = self.buffer.split().freeze();
        self.digest.update(&chunk);
        (self.chunks)(Ok(chunk))
    }
}

/// Encodes the state in the native format, which members and `tricorn snapshot` use.
pub(crate) fn stream_rows(engine: &dyn Engine, cluster_id: u64, header_tx: HeaderSender, chunks: ChunkSink<'_>) -> io::Result<()> {
    let view = engine.view()?;
    let revision = Reader::open(view.as_ref())?.revision();
    let head = SnapshotHeader { cluster_id, revision, position: Position::read(view.as_ref())? };
    let mut out = Sender { chunks, buffer: BytesMut::from(head.encode().as_ref()), digest: Context::new(&SHA256) };
    if header_tx.send(head).is_err() {
        return Ok(());
    }
    let mut rows: u64 = 0;
    for table in Table::ALL {
        let mut cursor = view.scan(table, &[], None)?;
        while let Some((key, value)) = cursor.row() {
            out.buffer.put_u8(table.0 + 1);
            out.buffer.put_u32(u32::try_from(key.len()).map_err(io::Error::other)?);
            out.buffer.put_u32(u32::try_from(value.len()).map_err(io::Error::other)?);
            out.buffer.put_slice(key);
            out.buffer.put_slice(value);
            rows += 1;
            out.pass(false)?;
            cursor.advance()?;
        }
    }
    out.buffer.put_u8(0);
    out.buffer.put_u64(rows);
    out.pass(true)?;
    let checksum = out.digest.clone().finish();
    out.buffer.put_slice(checksum.as_ref());
    out.pass(true)
}

/// Decodes a snapshot incrementally.
pub(crate) struct Decoder {
    buffer: BytesMut,
    digest: Context,
    head: Option<SnapshotHeader>,
    rows: u64,
    bytes: u64,
    /// The last row has been read, and only the checksum follows.
    ended: bool,
}

impl Decoder {
    pub fn new() -> Self {
        Self { buffer: BytesMut::new(), digest: Context::new(&SHA256), head: None, rows: 0, bytes: 0, ended: false }
    }

    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes the next bytes, and appends the completed rows to `rows`.
    pub fn feed(&mut self, chunk: &[u8], rows: &mut Vec<Change>) -> io::Result<()> {
        self.bytes += chunk.len() as u64;
        self.buffer.extend_from_slice(chunk);
        if self.head.is_none() && !self.read_head()? {
            return Ok(());
        }
        while !self.ended {
            match self.read_row()? {
                Some(row) => rows.push(row),
                None => break,
            }
        }
        Ok(())
    }

    fn take(&mut self, length: usize) -> Bytes {
        let taken = self.buffer.split_to(length).freeze();
        self.digest.update(&taken);
        taken
    }

    fn read_head(&mut self) -> io::Result<bool> {
        if self.buffer.len() >= 8 && &self.buffer[..8] != MAGIC {
            return Err(damaged("this is not a snapshot of a Tricorn store"));
        }
        if self.buffer.len() < 32 {
            return Ok(false);
        }
        let mut fixed = &self.buffer[8..32];
        let format = fixed.get_u32();
        if format == 1 {
            let remedy = "restore it with Tricorn 0.1.0 and save a new snapshot from there";
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("format 1 is no longer supported: {remedy}")));
        }
        if format != FORMAT {
            return Err(damaged(&format!("format {format}, this version reads up to {FORMAT}")));
        }
        let (cluster_id, revision, length) = (fixed.get_u64(), fixed.get_i64(), fixed.get_u32() as usize);
        if length > MAX_FIELD_BYTES {
            return Err(damaged("its header is too long"));
        }
        if self.buffer.len() < 32 + length {
            return Ok(false);
        }
        let whole = self.take(32 + length);
        let meta = peer::SnapshotMeta::decode(whole.slice(32..)).map_err(|error| damaged(&error.to_string()))?;
        self.head = Some(SnapshotHeader { cluster_id, revision, position: Position::from_wire(meta)? });
        Ok(true)
    }

    fn read_row(&mut self) -> io::Result<Option<Change>> {
        let Some(&tag) = self.buffer.first() else { return Ok(None) };
        if self.buffer.len() < 9 {
            return Ok(None);
        }
        if tag == 0 {
            let mut end = self.take(9);
            end.advance(1);
            if end.get_u64() != self.rows {
                return Err(damaged("rows are missing"));
            }
            self.ended = true;
            return Ok(None);
        }
        if usize::from(tag) > Table::ALL.len() {
            return Err(damaged("a row of an unknown table"));
        }
        let mut lengths = &self.buffer[1..9];
        let (key, value) = (lengths.get_u32() as usize, lengths.get_u32() as usize);
        if key > MAX_FIELD_BYTES || value > MAX_FIELD_BYTES {
            return Err(damaged("a row is too long"));
        }
        if self.buffer.len() < 9 + key + value {
            return Ok(None);
        }
        let whole = self.take(9 + key + value);
        self.rows += 1;
        Ok(Some(Change { table: Table(tag - 1), key: whole.slice(9..9 + key), value: Some(whole.slice(9 + key..)) }))
    }

    /// Verifies the checksum after the last byte, and returns the header.
    pub fn finish(self) -> io::Result<SnapshotHeader> {
        let head = self.head.ok_or_else(|| damaged("it ends inside its header"))?;
        if !self.ended || self.buffer.len() != CHECKSUM_BYTES {
            return Err(damaged("it is truncated or has trailing bytes"));
        }
        if self.digest.finish().as_ref() != self.buffer.as_ref() {
            return Err(damaged("its checksum does not match"));
        }
        Ok(head)
    }
}

/// Fills an engine with a snapshot from another member. `owner` deletes the engine when dropped, so it moves along with each blocking write
/// and is returned only with a complete state.
pub(crate) async fn receive<T: Send + 'static>(
    engine: Arc<dyn Engine>,
    owner: T,
    cluster_id: u64,
    mut chunks: BoxStream<'_, io::Result<Bytes>>,
) -> io::Result<(SnapshotHeader, T)> {
    // The loader must be dropped before the owner.
    let mut both = (Loader::new(engine), owner);
    while let Some(chunk) = chunks.next().await.transpose()? {
        both = host::blocking_io(move || both.0.feed(&chunk).map(|()| both)).await?;
    }
    let (head, owner) = host::blocking_io(move || both.0.finish().map(|head| (head, both.1))).await?;
    if head.cluster_id == cluster_id { Ok((head, owner)) } else { Err(damaged("it belongs to another cluster")) }
}

/// Writes a snapshot's rows to an engine as they arrive.
pub(crate) struct Loader {
    engine: Arc<dyn Engine>,
    decoder: Decoder,
    rows: Vec<Change>,
    pending_bytes: usize,
}

impl Loader {
    pub fn new(engine: Arc<dyn Engine>) -> Self {
        Self { engine, decoder: Decoder::new(), rows: Vec::new(), pending_bytes: 0 }
    }

    pub fn feed(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.decoder.feed(chunk, &mut self.rows)?;
        self.pending_bytes += chunk.len();
        if self.pending_bytes > WRITE_BATCH_BYTES { self.store() } else { Ok(()) }
    }

    fn store(&mut self) -> io::Result<()> {
        self.pending_bytes = 0;
        self.engine.write(std::mem::take(&mut self.rows), false)
    }

    pub fn rows(&self) -> u64 {
        self.decoder.rows()
    }

    pub fn finish(mut self) -> io::Result<SnapshotHeader> {
        self.store()?;
        let head = self.decoder.finish()?;
        self.engine.flush()?;
        Ok(head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_format_is_read() {
        let is_read = |format: u32| {
            let mut head = SnapshotHeader::default().encode().to_vec();
            head[MAGIC.len()..][..4].copy_from_slice(&format.to_be_bytes());
            Decoder::new().feed(&head, &mut Vec::new()).is_ok()
        };
        assert_eq!([0, 1, FORMAT, FORMAT + 1].map(is_read), [false, false, true, false]);
    }
}
