//! A whole state as one stream of bytes: what a lagging member is sent, and what a backup is.
//!
//! `TRICSNAP`, a format number, a head that says whose state it is and how far it goes, the rows of each table, a zero byte,
//! the number of rows, and a SHA-256 over everything before it.

use crate::damage::Damage;
use crate::engine::Engine;
use crate::host::{self, Host};
use crate::position::Position;
use crate::state::State;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use ring::digest::{Context, SHA256};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tricorn_mvcc::{Change, Reader, Table};
use tricorn_proto::peer;

const MAGIC: &[u8; 8] = b"TRICSNAP";
/// The format that is written. Those before it are read too: in 1 every value was in its record's row.
const FORMAT: u32 = 2;
/// Bytes that are read, and summed up, between two rests.
const CHUNK: usize = 64 << 10;
/// Bytes of rows that are stored together when they come in.
const STORED: usize = 512 << 10;
const CHECKSUM: usize = 32;
/// Snapshots that etcd's tools have saved are as long as a whole number of these, and a checksum.
const BLOCK: usize = 512;
/// How many times as long as it reads the thread that reads a snapshot rests.
const REST: u32 = 3;
/// A read that took longer has waited for others already.
const LONGEST_REST: Duration = Duration::from_millis(20);
/// For so long a snapshot gives way to other work. One that went on so would be outrun by the writes that follow it.
const GENTLE: Duration = Duration::from_secs(20);
/// A member that has served nobody for so long has nobody to be disturbed.
const QUIET: Duration = Duration::from_millis(250);
/// Who takes nothing of a snapshot for so long gets no more: while it is read, no file of the state can go.
const STALLED: Duration = Duration::from_secs(120);
/// Largest key or value that is believed.
const MAX_FIELD: usize = 1 << 30;

/// Whose state a snapshot is, and how far it goes.
#[derive(Clone, Default)]
pub(crate) struct Head {
    pub cluster_id: u64,
    pub revision: i64,
    pub position: Position,
}

impl Head {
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

/// When a snapshot gives way, so that clients who want the processor get it.
struct Rests {
    begun: Instant,
    /// A number that grows with whatever is written or read here.
    served: u64,
    /// Until when more of that is expected.
    busy: Instant,
}

impl Rests {
    fn new(now: Instant, served: u64) -> Self {
        Self { begun: now, served, busy: now }
    }

    /// How long to rest after a chunk that took `read`.
    fn after(&mut self, read: Duration, now: Instant, served: u64) -> Option<Duration> {
        if std::mem::replace(&mut self.served, served) != served {
            self.busy = now + QUIET;
        }
        (now < self.begun + GENTLE && now < self.busy).then(|| read.min(LONGEST_REST) * REST)
    }
}

/// Says whose state it is, once that is known.
pub(crate) type Announce = tokio::sync::oneshot::Sender<Head>;
/// Takes the next bytes; it rests then, and fails when nobody wants them any more. So it does with no bytes, while there are none yet.
pub(crate) type Pass<'a> = &'a mut dyn FnMut(io::Result<Bytes>) -> io::Result<()>;
/// Reads a state and passes it on in some form. Blocks.
pub(crate) type Form = fn(&dyn Engine, u64, Announce, Pass<'_>) -> io::Result<()>;

/// Whom a state is sent to.
pub(crate) enum Receiver {
    /// A member that this one leads.
    Follower,
    /// A member that cannot take part without it. Urgent where this one has no leader: nobody is served before it is there.
    Starting { is_urgent: bool },
    /// A client, who has a place for as long as it is read.
    Client { form: Form, _place: OwnedSemaphorePermit },
}

impl Receiver {
    fn form(&self) -> Form {
        if let Self::Client { form, .. } = self { *form } else { stream_rows }
    }
}

/// Streams the state as it stands now. Returns once it is known what the snapshot covers; the rest is read by a
/// thread of its own as fast as the receiver takes it.
pub(crate) async fn send(state: &State, cluster_id: u64, receiver: Receiver) -> io::Result<(Head, mpsc::Receiver<io::Result<Bytes>>)> {
    let (form, is_urgent) = (receiver.form(), matches!(receiver, Receiver::Starting { is_urgent: true }));
    // One member is away already: this one is not to end, too, for what nobody else wants to read.
    let on_error = if matches!(receiver, Receiver::Starting { .. }) { Damage::remark } else { Damage::notice };
    let (chunks, read_chunks) = mpsc::channel(4);
    let (head_known, head) = tokio::sync::oneshot::channel();
    let (engine, damage, counters) = (state.engine(), state.damage.clone(), state.counters.clone());
    let read = move |pass: Pass<'_>| {
        let Err(error) = form(engine.as_ref(), cluster_id, head_known, pass) else { return };
        on_error(&damage, &error);
        // Nobody left to tell when the receiver is gone.
        let _gone = pass(Err(error));
    };
    if Host::current().is_some() {
        send_later(read, chunks);
    } else {
        // The runtime knows of it, and waits for it before the process ends.
        let reading = tokio::task::spawn_blocking(move || {
            let _with_its_place = receiver;
            let gone = |()| io::Error::new(io::ErrorKind::BrokenPipe, "nobody reads the snapshot");
            let served = || counters.applied_bytes.get() + counters.ranges.get();
            let mut begun = Instant::now();
            let mut rests = Rests::new(begun, served());
            let mut pass = |chunk: io::Result<Bytes>| {
                if let Some(rest) = rests.after(begun.elapsed(), Instant::now(), served()).filter(|_| !is_urgent) {
                    host::nap(rest);
                }
                let sent = match chunk {
                    Ok(nothing) if nothing.is_empty() => {
                        if chunks.is_closed() {
                            Err(gone(()))
                        } else {
                            Ok(())
                        }
                    }
                    chunk => chunks.blocking_send(chunk).map_err(|_| gone(())),
                };
                begun = Instant::now();
                sent
            };
            read(&mut pass);
        });
        drop(reading);
    }
    match head.await {
        Ok(head) => Ok((head, while_taken(read_chunks))),
        Err(_) => Err(io::Error::other("the state could not be read for a snapshot")),
    }
}

/// The same chunks, until none has been taken for too long. Then their sender hears that nobody is there, and the last of them is an error.
fn while_taken(mut read: mpsc::Receiver<io::Result<Bytes>>) -> mpsc::Receiver<io::Result<Bytes>> {
    let (chunks, taken) = mpsc::channel(4);
    drop(host::spawn(async move {
        let Ok(last) = chunks.reserve().await else { return };
        loop {
            let chunk = tokio::select! {
                biased;
                chunk = read.recv() => chunk,
                () = chunks.closed() => None,
            };
            let Some(chunk) = chunk else { return };
            if chunks.send_timeout(chunk, STALLED).await.is_err() {
                return last
                    .send(Err(io::Error::new(io::ErrorKind::TimedOut, format!("nothing of the snapshot was taken for {STALLED:?}"))));
            }
        }
    }));
    taken
}

/// What the thread does, for a host without threads: everything is read at once, and sent bit by bit.
fn send_later(read: impl FnOnce(Pass<'_>), chunks: mpsc::Sender<io::Result<Bytes>>) {
    let mut all = Vec::new();
    read(&mut |chunk| {
        if !chunk.as_ref().is_ok_and(Bytes::is_empty) {
            all.push(chunk);
        }
        Ok(())
    });
    drop(host::spawn(async move {
        for chunk in all {
            host::disk_pause().await;
            if chunks.send(chunk).await.is_err() {
                return;
            }
        }
    }));
}

struct Sender<'a> {
    chunks: Pass<'a>,
    buffer: BytesMut,
    digest: Context,
}

impl Sender<'_> {
    fn pass(&mut self, all: bool) -> io::Result<()> {
        if self.buffer.is_empty() || (!all && self.buffer.len() < CHUNK) {
            return Ok(());
        }
        let chunk = self.buffer.split().freeze();
        self.digest.update(&chunk);
        (self.chunks)(Ok(chunk))
    }
}

/// The state in the form that members and `tricorn snapshot` have.
pub(crate) fn stream_rows(engine: &dyn Engine, cluster_id: u64, head_known: Announce, chunks: Pass<'_>) -> io::Result<()> {
    let view = engine.view()?;
    let revision = Reader::open(view.as_ref())?.revision();
    let head = Head { cluster_id, revision, position: Position::read(view.as_ref())? };
    let mut out = Sender { chunks, buffer: BytesMut::from(head.encode().as_ref()), digest: Context::new(&SHA256) };
    if head_known.send(head).is_err() {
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

/// Reads a snapshot as it comes in, and hands its rows on.
pub(crate) struct Decoder {
    buffer: BytesMut,
    digest: Context,
    head: Option<Head>,
    rows: u64,
    bytes: u64,
    /// The checksum follows.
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

    /// Takes the next bytes; appends the rows that are whole now to `rows`.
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
        if !(1..=FORMAT).contains(&format) {
            return Err(damaged(&format!("format {format}, this version reads up to {FORMAT}")));
        }
        let (cluster_id, revision, length) = (fixed.get_u64(), fixed.get_i64(), fixed.get_u32() as usize);
        if length > MAX_FIELD {
            return Err(damaged("its head is too long"));
        }
        if self.buffer.len() < 32 + length {
            return Ok(false);
        }
        let whole = self.take(32 + length);
        let meta = peer::SnapshotMeta::decode(whole.slice(32..)).map_err(|error| damaged(&error.to_string()))?;
        self.head = Some(Head { cluster_id, revision, position: Position::from_wire(meta)? });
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
        if key > MAX_FIELD || value > MAX_FIELD {
            return Err(damaged("a row is too long"));
        }
        if self.buffer.len() < 9 + key + value {
            return Ok(None);
        }
        let whole = self.take(9 + key + value);
        self.rows += 1;
        Ok(Some(Change { table: Table(tag - 1), key: whole.slice(9..9 + key), value: Some(whole.slice(9 + key..)) }))
    }

    /// Everything has come in: is it whole, and what was sent?
    pub fn finish(self) -> io::Result<Head> {
        let head = self.head.ok_or_else(|| damaged("it ends before it begins"))?;
        let late = || damaged("it ends too early or too late");
        let (checksum, seal) = self.buffer.split_at_checked(CHECKSUM).filter(|_| self.ended).ok_or_else(late)?;
        // One that etcd's tools have saved, of an earlier build, is padded to whole blocks, and has a checksum of its own behind that.
        let padding = seal.len().checked_sub(CHECKSUM).and_then(|length| seal.get(..length));
        if !seal.is_empty() && !padding.is_some_and(|zeros| zeros.len() < BLOCK && zeros.iter().all(|byte| *byte == 0)) {
            return Err(late());
        }
        if self.digest.finish().as_ref() != checksum {
            return Err(damaged("its checksum does not match"));
        }
        Ok(head)
    }
}

/// Fills an engine with the state that another member of a cluster sends. `owner` removes that engine when it is dropped: so it goes along to whoever
/// writes, and comes back only with a state that is whole.
pub(crate) async fn receive<T: Send + 'static>(
    engine: Arc<dyn Engine>,
    owner: T,
    cluster_id: u64,
    mut chunks: BoxStream<'_, io::Result<Bytes>>,
) -> io::Result<(Head, T)> {
    // In this order they are dropped.
    let mut both = (Loader::new(engine), owner);
    while let Some(chunk) = chunks.next().await.transpose()? {
        both = host::blocking_io(move || both.0.feed(&chunk).map(|()| both)).await?;
    }
    let (head, owner) = host::blocking_io(move || both.0.finish().map(|head| (head, both.1))).await?;
    if head.cluster_id == cluster_id { Ok((head, owner)) } else { Err(damaged("it is of another cluster")) }
}

/// Writes rows to an engine while they come in.
pub(crate) struct Loader {
    engine: Arc<dyn Engine>,
    decoder: Decoder,
    rows: Vec<Change>,
    waiting: usize,
}

impl Loader {
    pub fn new(engine: Arc<dyn Engine>) -> Self {
        Self { engine, decoder: Decoder::new(), rows: Vec::new(), waiting: 0 }
    }

    pub fn feed(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.decoder.feed(chunk, &mut self.rows)?;
        self.waiting += chunk.len();
        if self.waiting > STORED { self.store() } else { Ok(()) }
    }

    fn store(&mut self) -> io::Result<()> {
        self.waiting = 0;
        self.engine.write(std::mem::take(&mut self.rows), false)
    }

    pub fn rows(&self) -> u64 {
        self.decoder.rows()
    }

    pub fn finish(mut self) -> io::Result<Head> {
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
    fn only_a_young_snapshot_rests_and_only_beside_clients() {
        let (ms, begun) = (Duration::from_millis, Instant::now());
        let mut rests = Rests::new(begun, 7);
        for (read, age, served, wanted) in [
            (1, 1, 7, None),
            (1, 30, 8, Some(3)),
            (1, 279, 8, Some(3)),
            (1, 280, 8, None),
            (500, 19_000, 9, Some(60)),
            (1, 20_000, 10, None),
        ] {
            assert_eq!(rests.after(ms(read), begun + ms(age), served), wanted.map(ms), "at {age} ms");
        }
    }

    #[test]
    fn an_earlier_format_is_read_and_a_later_one_is_not() {
        let is_read = |format: u32| {
            let mut head = Head::default().encode().to_vec();
            head[MAGIC.len()..][..4].copy_from_slice(&format.to_be_bytes());
            Decoder::new().feed(&head, &mut Vec::new()).is_ok()
        };
        assert_eq!([0, 1, FORMAT, FORMAT + 1].map(is_read), [false, true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_given_up_and_told_so_but_not_who_is_slow() {
        let (chunks, read) = mpsc::channel(1);
        let mut taken = while_taken(read);
        let sending = tokio::spawn(async move { while chunks.send(Ok(Bytes::new())).await.is_ok() {} });
        for _ in 0..20 {
            tokio::time::sleep(STALLED / 2).await;
            assert!(matches!(taken.recv().await, Some(Ok(_))));
        }
        assert!(tokio::time::timeout(STALLED * 2, sending).await.is_ok());
        let last = std::iter::from_fn(|| taken.try_recv().ok()).last();
        assert!(matches!(last, Some(Err(error)) if error.kind() == io::ErrorKind::TimedOut));
    }
}
