//! An in-memory disk with fault injection: a test can make writes block or fail, and reads block, for as long as it wants.

use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tricorn_store::mvcc::{Change, Table, View};
use tricorn_store::{Disk, Engine, MemoryDisk, Purpose};

/// How operations misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// They block until the fault is cleared.
    Blocks,
    /// Only synced writes block.
    SyncsBlock,
    /// They fail, and nothing is written.
    Fails(io::ErrorKind),
    /// Unsynced writes fail with "no space". In the log, these are the writes that no client waits for.
    FailsUnsynced,
}

/// Controls and observes one kind of operation.
#[derive(Default)]
pub struct FaultPoint {
    fault: Mutex<Option<Fault>>,
    changed: Condvar,
    /// See [`FaultPoint::block_at`].
    blocks_at: Mutex<Option<&'static str>>,
    /// A write has had to wait.
    pub has_blocked: AtomicBool,
    /// A write has failed.
    pub has_failed: AtomicBool,
    /// Reports the disk as nearly full.
    pub is_nearly_full: AtomicBool,
    /// How often the free space has been queried.
    pub space_checks: AtomicU64,
    /// Extra bytes reported in the engine's size until the next defragmentation.
    pub garbage_bytes: AtomicU64,
}

impl FaultPoint {
    pub fn set(&self, fault: Option<Fault>) {
        *self.fault.lock() = fault;
        self.changed.notify_all();
    }

    /// Sets [`Fault::Blocks`] at the first write that has `text` in a key or value.
    pub fn block_at(&self, text: &'static str) {
        *self.blocks_at.lock() = Some(text);
    }

    fn match_trigger(&self, changes: &[Change]) {
        let parts = || changes.iter().flat_map(|change| change.value.iter().chain([&change.key]));
        if self.blocks_at.lock().take_if(|text| parts().any(|part| String::from_utf8_lossy(part).contains(*text))).is_some() {
            self.set(Some(Fault::Blocks));
        }
    }

    /// Blocks or fails an operation according to the current fault.
    fn check(&self, sync: bool) -> io::Result<()> {
        let mut fault = self.fault.lock();
        let waits = |fault: &mut Option<Fault>| *fault == Some(Fault::Blocks) || (sync && *fault == Some(Fault::SyncsBlock));
        self.has_blocked.fetch_or(waits(&mut fault), Ordering::Relaxed);
        self.changed.wait_while(&mut fault, waits);
        match *fault {
            Some(Fault::Fails(kind)) => {
                self.has_failed.store(true, Ordering::Relaxed);
                Err(kind.into())
            }
            Some(Fault::FailsUnsynced) if !sync => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

/// Simulates a power loss: allows a number of further changes of any kind, and fails all later ones.
#[derive(Default)]
pub struct PowerLoss(Mutex<Option<usize>>);

impl PowerLoss {
    pub fn set(&self, changes: Option<usize>) {
        *self.0.lock() = changes;
    }

    fn check(&self) -> io::Result<()> {
        if let Some(left) = &mut *self.0.lock() {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("simulated power loss"))?;
        }
        Ok(())
    }
}

/// The fault points of one member's disk. Clones share them.
#[derive(Clone, Default)]
pub struct DiskFaults {
    pub log: Arc<FaultPoint>,
    pub state: Arc<FaultPoint>,
    /// Reads of the state. While this has a fault, memory-only reads fail too.
    pub reads: Arc<FaultPoint>,
    /// Defragmentations of the state.
    pub reclaims: Arc<FaultPoint>,
    pub power_loss: Arc<PowerLoss>,
}

impl DiskFaults {
    /// Wraps a disk with these fault points.
    pub fn wrap(&self, disk: &MemoryDisk) -> Arc<dyn Disk> {
        Arc::new(FaultyDisk { disk: disk.clone(), faults: self.clone() })
    }

    /// Clears all faults.
    pub fn clear(&self) {
        self.log.set(None);
        self.state.set(None);
        self.reads.set(None);
        self.reclaims.set(None);
        self.power_loss.set(None);
    }
}

struct FaultyDisk {
    disk: MemoryDisk,
    faults: DiskFaults,
}

impl Disk for FaultyDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        let (fault_point, reads, reclaims) = match purpose {
            Purpose::Log => (self.faults.log.clone(), Arc::default(), Arc::default()),
            Purpose::State => (self.faults.state.clone(), self.faults.reads.clone(), self.faults.reclaims.clone()),
        };
        self.faults.power_loss.check()?;
        Ok(Arc::new(FaultyEngine {
            engine: self.disk.open(name, purpose)?,
            fault_point,
            reads,
            reclaims,
            power_loss: self.faults.power_loss.clone(),
        }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.faults.power_loss.check()?;
        self.disk.remove(name)
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        self.disk.engines()
    }

    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        self.disk.read(file)
    }

    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
        self.faults.power_loss.check()?;
        self.disk.replace(file, content)
    }

    fn location(&self) -> String {
        self.disk.location()
    }
}

struct FaultyEngine {
    engine: Arc<dyn Engine>,
    fault_point: Arc<FaultPoint>,
    reads: Arc<FaultPoint>,
    reclaims: Arc<FaultPoint>,
    power_loss: Arc<PowerLoss>,
}

impl Engine for FaultyEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        self.reads.check(false)?;
        self.engine.view()
    }

    fn cached_view(&self) -> io::Result<Box<dyn View + '_>> {
        if self.reads.fault.lock().is_some() { Err(io::ErrorKind::WouldBlock.into()) } else { self.engine.view() }
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        self.fault_point.match_trigger(&changes);
        self.fault_point.check(sync)?;
        self.power_loss.check()?;
        self.engine.write(changes, sync)
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        self.power_loss.check()?;
        self.engine.delete_range(table, start, end)
    }

    fn flush(&self) -> io::Result<()> {
        self.power_loss.check()?;
        self.engine.flush()
    }

    fn size(&self) -> u64 {
        self.engine.size() + self.fault_point.garbage_bytes.load(Ordering::Relaxed)
    }

    fn headroom(&self) -> u64 {
        self.fault_point.space_checks.fetch_add(1, Ordering::Relaxed);
        if self.fault_point.is_nearly_full.load(Ordering::Relaxed) { 0 } else { 1 << 30 }
    }

    fn reclaim(&self) -> io::Result<()> {
        self.reclaims.check(false)?;
        self.fault_point.garbage_bytes.store(0, Ordering::Relaxed);
        self.engine.reclaim()
    }
}
