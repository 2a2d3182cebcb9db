//! Loading, aligning and caching of the log.
#![allow(clippy::unwrap_used)]

use super::recovery::load;
use super::*;
use crate::data_dir::LOG_ENGINE;
use crate::engine::Disk;
use crate::engine::delete_scheduler::DeleteScheduler;
use crate::engine::{MemoryDisk, Purpose};
use crate::runtime::failure::Failure;
use crate::types::{Proposal, log_id};
use crate::wal::Wal;
use openraft::storage::RaftLogStorageExt;
use proptest::prelude::*;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

fn open(dir: &Path) -> Arc<dyn Engine> {
    Arc::new(Wal::open(&dir.join("raft"), Arc::new(DeleteScheduler::new())).unwrap())
}

/// A log that is purged up to entry 9 and has these entries, each a third of the cache's size.
fn written(dir: &Path, indices: impl IntoIterator<Item = u64>) -> Arc<dyn Engine> {
    let engine = open(dir);
    seed(engine.as_ref(), log_id(1, 9), 1).unwrap();
    let row = |index| {
        let payload = openraft::EntryPayload::Normal(Proposal { bytes: vec![7; READ_BYTES / 3].into() });
        change(Table::LOG, row_key(index), Some(entry_to_wire(&EntryOf { log_id: log_id(1, index), payload }).encode_to_vec()))
    };
    engine.write(indices.into_iter().map(row).collect(), true).unwrap();
    engine
}

#[tokio::test]
async fn startup_caches_only_the_last_entries_and_all_are_readable() {
    // Rows that were purged may still be there.
    for (rows, cached) in [(8..10, 0), (8..12, 2), (10..20, 3)] {
        let dir = tempfile::tempdir().unwrap();
        let (log, worker) = Log::open(written(dir.path(), rows.clone()), Arc::default(), Failure::default()).await.unwrap();
        assert_eq!(log.last_index(), rows.end - 1);
        assert_eq!(log.inner.lock().recent.len(), cached);
        let entries = log.entries(10, u64::MAX, usize::MAX).await.unwrap();
        assert!(entries.iter().map(|entry| entry.log_id.index).eq(10..rows.end), "{rows:?}");
        worker.finish().await;
    }
}

#[test]
fn aligning_with_a_state_keeps_every_entry_that_may_be_committed() {
    // The state's last entry; then the expected purged entry, last entry, and term of the vote.
    for (applied, expected) in [
        (log_id(1, 9), (log_id(1, 9), log_id(1, 12), 1)),
        (log_id(1, 11), (log_id(1, 9), log_id(1, 12), 1)),
        (log_id(1, 12), (log_id(1, 9), log_id(1, 12), 1)),
        (log_id(1, 40), (log_id(1, 40), log_id(1, 40), 1)),
        (log_id(3, 40), (log_id(3, 40), log_id(3, 40), 3)),
        (log_id(3, 12), (log_id(3, 12), log_id(3, 12), 3)),
        (log_id(3, 10), (log_id(3, 10), log_id(3, 10), 3)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = written(dir.path(), 10..13);
        for _again in 0..2 {
            align_with_state(engine.as_ref(), applied, 1).unwrap();
        }
        assert_eq!(read_rows(engine.as_ref(), 0, u64::MAX, usize::MAX).unwrap().is_empty(), expected.0 == expected.1, "{applied}");
        drop(engine);
        let log = load(open(dir.path()).as_ref()).unwrap();
        assert_eq!((log.purged.unwrap(), log.last.unwrap(), log.vote.unwrap().leader_id.term), expected, "{applied}");
    }
}

#[test]
fn a_gap_is_refused_wherever_it_is() {
    for gone in [10, 12, 18] {
        let dir = tempfile::tempdir().unwrap();
        let refusal = load(written(dir.path(), (10..20).filter(|index| *index != gone)).as_ref()).err().unwrap().to_string();
        assert!(refusal.starts_with(&format!("Corruption: the log has no entry {gone},")), "{refusal}");
    }
}

#[tokio::test]
async fn the_commit_index_is_written_with_the_next_entries_or_on_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let engine = written(dir.path(), 10..12);
    let (mut log, worker) = Log::open(engine.clone(), Arc::default(), Failure::default()).await.unwrap();
    let at_a_start = || load(engine.as_ref()).unwrap().committed;
    log.save_committed(Some(log_id(1, 10))).await.unwrap();
    log.blocking_append([EntryOf { log_id: log_id(1, 12), payload: openraft::EntryPayload::Blank }]).await.unwrap();
    assert_eq!(at_a_start(), Some(log_id(1, 10)));

    let keeping = tokio::spawn(log.clone().persist_committed(CancellationToken::new()));
    // The second arrives during the pause after the first.
    for committed in [11, 12].map(|index| Some(log_id(1, index))) {
        log.save_committed(committed).await.unwrap();
        let written = async {
            while at_a_start() != committed {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), written).await.unwrap();
    }
    keeping.abort();
    worker.finish().await;
}

#[tokio::test]
async fn appends_get_backpressure_from_a_stalled_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (log, worker) = Log::open(written(dir.path(), []), Arc::default(), Failure::default()).await.unwrap();
    let (jobs, mut unwritten) = mpsc::channel(QUEUE_JOBS);
    let mut log = Log { jobs, queue_budget: Arc::new(Semaphore::new(1500)), ..log };
    let payload = || openraft::EntryPayload::Normal(Proposal { bytes: vec![7; 1000].into() });
    let entry = |index| [EntryOf { log_id: log_id(1, index), payload: payload() }];
    log.append(entry(10), IOFlushed::noop()).await.unwrap();
    let mut second = std::pin::pin!(log.append(entry(11), IOFlushed::noop()));
    assert!(futures::poll!(&mut second).is_pending());
    drop(unwritten.recv().await);
    second.await.unwrap();
    worker.finish().await;
}

#[derive(Debug, Clone)]
enum LogOp {
    /// Appends entries of these sizes.
    Append(Vec<usize>),
    /// Truncates this many entries; later ones have a higher term.
    Truncate(u64),
    /// Purges this many entries. With more than there are, as after a snapshot, the log continues after them.
    Purge(u64),
    Reopen,
}

fn step() -> impl Strategy<Value = LogOp> {
    prop_oneof![
        4 => prop::collection::vec(prop::sample::select(vec![0, 10, READ_BYTES / 3, READ_BYTES + 1]), 1..8).prop_map(LogOp::Append),
        2 => (0..12_u64).prop_map(LogOp::Truncate),
        2 => (1..12_u64).prop_map(LogOp::Purge),
        1 => Just(LogOp::Reopen),
    ]
}

/// Checks a log against a plain list of its entries.
async fn play(steps: Vec<LogOp>) {
    let engine = MemoryDisk::default().open(LOG_ENGINE, Purpose::Log).unwrap();
    let open = async || Log::open(engine.clone(), Arc::default(), Failure::default()).await.unwrap();
    let (mut all, mut purged, mut term) = (Vec::<LogId>::new(), log_id(1, 9), 1);
    seed(engine.as_ref(), purged, 1).unwrap();
    let (mut log, mut worker) = open().await;
    let ids = |entries: Vec<EntryOf>| Vec::from_iter(entries.iter().map(|entry| entry.log_id));
    for step in steps {
        let end = all.last().unwrap_or(&purged).index;
        match step {
            LogOp::Append(sizes) => {
                let payload = |bytes| openraft::EntryPayload::Normal(Proposal { bytes: vec![7; bytes].into() });
                let entry = |(index, bytes)| EntryOf { log_id: log_id(term, index), payload: payload(bytes) };
                let entries = Vec::from_iter((end + 1..).zip(sizes).map(entry));
                all.extend(ids(entries.clone()));
                log.blocking_append(entries).await.unwrap();
                assert_eq!(log.persisted_index(), log.last_index());
                assert!(log.inner.lock().bytes <= CACHE_BYTES);
            }
            LogOp::Truncate(count) => {
                all.retain(|id| id.index + count <= end);
                log.truncate_after(Some(*all.last().unwrap_or(&purged))).await.unwrap();
                term += 1;
            }
            LogOp::Purge(count) => {
                let upto = purged.index + count;
                purged = all.iter().copied().find(|id| id.index == upto).unwrap_or(log_id(term, upto));
                all.retain(|id| id.index > upto);
                log.purge(purged).await.unwrap();
                log.reclaim().await.unwrap();
            }
            LogOp::Reopen => {
                worker.finish().await;
                (log, worker) = open().await;
            }
        }
        let (state, last) = (log.get_log_state().await.unwrap(), *all.last().unwrap_or(&purged));
        assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(purged), Some(last)));
        assert!(log.persisted_index() <= last.index);
        assert_eq!(ids(log.try_get_log_entries(..).await.unwrap()), all);
        assert_eq!(ids(read_rows(engine.as_ref(), 0, u64::MAX, usize::MAX).unwrap()), all);
        assert!(log.limited_get_log_entries(purged.index, u64::MAX).await.unwrap().is_empty());
        for (place, id) in all.iter().enumerate().step_by(3) {
            let some = log.limited_get_log_entries(id.index, last.index + 1).await.unwrap();
            assert!(some.len() == 1 || (1..=READ_BYTES).contains(&some.iter().map(weight).sum()), "from {id}");
            assert!(all[place..].starts_with(&ids(some)), "from {id}");
        }
        let inner = log.inner.lock();
        assert_eq!(inner.bytes, inner.recent.iter().map(weight).sum::<usize>());
        assert_eq!(inner.first + inner.recent.len() as u64, last.index + 1);
    }
    worker.finish().await;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn memory_and_disk_together_have_each_entry_once(steps in prop::collection::vec(step(), 1..14)) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(play(steps));
    }
}
