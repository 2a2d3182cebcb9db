//! What the appliers of one network namespace share: the back end, and the lock under which they read and write.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OnceCell};

use super::backend::Backend;
use super::nftables;
use crate::error::{Error, Result};

/// The namespaces that have an applier, by inode. Only tests have more than one.
static NAMESPACES: parking_lot::Mutex<BTreeMap<u64, Weak<Namespace>>> = parking_lot::Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub(super) struct Namespace {
    /// Keeps the kernel from giving the inode to another namespace.
    _file: File,
    backend: OnceCell<Backend>,
    /// Held from listing a built-in chain until its jumps are written, so that owners cannot undo each other's order.
    pub(super) writes: Mutex<Writes>,
}

impl Namespace {
    /// The namespace of this thread.
    pub(super) fn current() -> Result<Arc<Self>> {
        let failed = |source| Error::Io { operation: "open this thread's network namespace in /proc".into(), source };
        let file = File::open("/proc/thread-self/ns/net").map_err(failed)?;
        let inode = file.metadata().map_err(failed)?.ino();
        let mut namespaces = NAMESPACES.lock();
        namespaces.retain(|_, namespace| namespace.strong_count() > 0);
        Ok(namespaces.get(&inode).and_then(Weak::upgrade).unwrap_or_else(|| {
            let namespace = Arc::new(Self { _file: file, backend: OnceCell::new(), writes: Mutex::default() });
            namespaces.insert(inode, Arc::downgrade(&namespace));
            namespace
        }))
    }

    pub(super) async fn backend(&self) -> Result<Backend> {
        self.backend.get_or_try_init(Backend::detect).await.copied()
    }
}

/// Tells this process's routine writes to nftables from all others. While there are no others, no rule needs to be checked.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// The generation that nftables has if it has seen only routine writes since the last look.
    expected_generation: Option<u32>,
    epoch: u64,
}

impl Writes {
    /// Records transactions that changed only their owner's chains.
    pub(super) fn record_routine(&mut self, transactions: usize) {
        self.expected_generation = self.expected_generation.map(|generation| generation.wrapping_add(transactions as u32));
    }

    /// A number that changes after any other write.
    pub(super) async fn epoch(&mut self) -> u64 {
        let generation = nftables::generation().await;
        if generation.is_none() || generation != self.expected_generation {
            self.epoch += 1;
        }
        self.expected_generation = generation;
        self.epoch
    }
}
