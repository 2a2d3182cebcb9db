//! A disk in memory on which a test has its hands: writes stand still, or fail, and reads stand still, for as long as the test wants.

use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tricorn_store::mvcc::{Change, Table, View};
use tricorn_store::{Disk, Engine, MemoryDisk, Purpose};

/// What is wrong with writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// They wait until it is over.
    Stuck,
    /// Those with a sync do.
    SyncsStuck,
    /// They fail, and nothing is written.
    Fails(io::ErrorKind),
    /// Those without a sync find no room. Of the log's these are the ones that nobody waits for.
    FailsUnsynced,
}

/// A hand on all writes of one kind.
#[derive(Default)]
pub struct Hand {
    trouble: Mutex<Option<Trouble>>,
    changed: Condvar,
    /// See [`Hand::stick_at`].
    sticks_at: Mutex<Option<&'static str>>,
    /// A write has had to wait.
    pub has_held: AtomicBool,
    /// A write has failed.
    pub has_failed: AtomicBool,
    /// The disk is said to be nearly full.
    pub lacks_room: AtomicBool,
    /// How often that has been asked.
    pub looks: AtomicU64,
    /// Bytes that are said to be taken beside the rows, until space is given back.
    pub dead: AtomicU64,
}

impl Hand {
    pub fn set(&self, trouble: Option<Trouble>) {
        *self.trouble.lock() = trouble;
        self.changed.notify_all();
    }

    /// Has writes be [`Trouble::Stuck`] from the first on whose keys or values have this in them.
    pub fn stick_at(&self, text: &'static str) {
        *self.sticks_at.lock() = Some(text);
    }

    fn look_at(&self, changes: &[Change]) {
        let parts = || changes.iter().flat_map(|change| change.value.iter().chain([&change.key]));
        if self.sticks_at.lock().take_if(|text| parts().any(|part| String::from_utf8_lossy(part).contains(*text))).is_some() {
            self.set(Some(Trouble::Stuck));
        }
    }

    /// Lets a write pass, or not.
    fn pass(&self, sync: bool) -> io::Result<()> {
        let mut trouble = self.trouble.lock();
        let waits = |trouble: &mut Option<Trouble>| *trouble == Some(Trouble::Stuck) || (sync && *trouble == Some(Trouble::SyncsStuck));
        self.has_held.fetch_or(waits(&mut trouble), Ordering::Relaxed);
        self.changed.wait_while(&mut trouble, waits);
        match *trouble {
            Some(Trouble::Fails(kind)) => {
                self.has_failed.store(true, Ordering::Relaxed);
                Err(kind.into())
            }
            Some(Trouble::FailsUnsynced) if !sync => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

/// Has a disk stay as it is after so many more changes of any kind: all others fail.
#[derive(Default)]
pub struct Fuse(Mutex<Option<usize>>);

impl Fuse {
    pub fn set(&self, changes: Option<usize>) {
        *self.0.lock() = changes;
    }

    fn pass(&self) -> io::Result<()> {
        if let Some(left) = &mut *self.0.lock() {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the fuse has blown"))?;
        }
        Ok(())
    }
}

/// The hands on one member's disk; clones are the same.
#[derive(Clone, Default)]
pub struct Hands {
    pub log: Arc<Hand>,
    pub state: Arc<Hand>,
    /// While this has trouble, nothing of the state is in memory.
    pub reads: Arc<Hand>,
    /// On the state's defragmentations.
    pub reclaims: Arc<Hand>,
    pub fuse: Arc<Fuse>,
}

impl Hands {
    /// The disk with these hands on it.
    pub fn on(&self, disk: &MemoryDisk) -> Arc<dyn Disk> {
        Arc::new(HeldDisk { disk: disk.clone(), hands: self.clone() })
    }

    /// Nothing is wrong any more.
    pub fn let_go(&self) {
        self.log.set(None);
        self.state.set(None);
        self.reads.set(None);
        self.reclaims.set(None);
        self.fuse.set(None);
    }
}

struct HeldDisk {
    disk: MemoryDisk,
    hands: Hands,
}

impl Disk for HeldDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        let (hand, reads, reclaims) = match purpose {
            Purpose::Log => (self.hands.log.clone(), Arc::default(), Arc::default()),
            Purpose::State => (self.hands.state.clone(), self.hands.reads.clone(), self.hands.reclaims.clone()),
        };
        self.hands.fuse.pass()?;
        Ok(Arc::new(HeldEngine { engine: self.disk.open(name, purpose)?, hand, reads, reclaims, fuse: self.hands.fuse.clone() }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.hands.fuse.pass()?;
        self.disk.remove(name)
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        self.disk.engines()
    }

    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        self.disk.read(file)
    }

    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
        self.hands.fuse.pass()?;
        self.disk.replace(file, content)
    }

    fn location(&self) -> String {
        self.disk.location()
    }
}

struct HeldEngine {
    engine: Arc<dyn Engine>,
    hand: Arc<Hand>,
    reads: Arc<Hand>,
    reclaims: Arc<Hand>,
    fuse: Arc<Fuse>,
}

impl Engine for HeldEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        self.reads.pass(false)?;
        self.engine.view()
    }

    fn glance(&self) -> io::Result<Box<dyn View + '_>> {
        if self.reads.trouble.lock().is_some() { Err(io::ErrorKind::WouldBlock.into()) } else { self.engine.view() }
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        self.hand.look_at(&changes);
        self.hand.pass(sync)?;
        self.fuse.pass()?;
        self.engine.write(changes, sync)
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        self.fuse.pass()?;
        self.engine.delete_range(table, start, end)
    }

    fn flush(&self) -> io::Result<()> {
        self.fuse.pass()?;
        self.engine.flush()
    }

    fn size(&self) -> u64 {
        self.engine.size() + self.hand.dead.load(Ordering::Relaxed)
    }

    fn headroom(&self) -> u64 {
        self.hand.looks.fetch_add(1, Ordering::Relaxed);
        if self.hand.lacks_room.load(Ordering::Relaxed) { 0 } else { 1 << 30 }
    }

    fn reclaim(&self) -> io::Result<()> {
        self.reclaims.pass(false)?;
        self.hand.dead.store(0, Ordering::Relaxed);
        self.engine.reclaim()
    }
}
