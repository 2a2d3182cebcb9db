//! Applying entries, and staging and installing snapshots.

use crate::apply::{Applier, MAX_PURGE_LAG_ROWS, within_budget};
use crate::auth::tokens::Tokens;
use crate::data_dir::current;
use crate::engine::{Disk, Engine, MemoryDisk, Purpose};
use crate::lease::lessor::Lessor;
use crate::raft::state_machine::Batch;
use crate::state::State;
use crate::state::damage::Damage;
use crate::state::position::{MILESTONE_ENTRIES, Position};
use crate::state::retired::{EngineRemover, RetiredEngine};
use crate::types::{EntryOf, Proposal, log_id};
use crate::watch::WatchableStore;
use openraft::EntryPayload;
use prost::Message;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tricorn_mvcc::TokenChange;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// A disk that can report a failure after it has replaced a file.
#[derive(Clone, Default)]
struct FlakyDisk {
    disk: MemoryDisk,
    fails: Arc<AtomicBool>,
    /// Like a real directory, keep no reference to opened engines.
    is_unshared: bool,
}

impl Disk for FlakyDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        let engine = self.disk.open(name, purpose)?;
        if self.is_unshared { MemoryDisk::default().open(name, purpose) } else { Ok(engine) }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        self.disk.engines()
    }

    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        self.disk.read(file)
    }

    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
        self.disk.replace(file, content)?;
        if self.fails.load(Ordering::Relaxed) { Err(io::Error::other("the directory cannot be synced")) } else { Ok(()) }
    }

    fn location(&self) -> String {
        self.disk.location()
    }
}

/// Also returns the queue of engines to delete.
fn open_on(disk: Arc<dyn Disk>) -> (Arc<State>, mpsc::Receiver<RetiredEngine>) {
    let (remover, to_remove) = EngineRemover::new();
    let damage = Arc::new(Damage::new(disk.clone()));
    (Arc::new(State::open(disk, damage, Arc::default(), remover).unwrap()), to_remove)
}

fn applier_for(state: Arc<State>) -> Applier {
    let (hub, lessor) = (WatchableStore::new(state.clone()).hub, Arc::new(Lessor::default()));
    lessor.replace(state.leases().unwrap());
    Applier::new(state, hub, lessor, Arc::new(Tokens::new(Duration::from_secs(1)))).unwrap()
}

fn batch_of(index: u64, op: Op) -> Batch {
    let command = peer::Command { op: Some(op), ..peer::Command::default() };
    let payload = EntryPayload::Normal(Proposal { bytes: command.encode_to_vec().into() });
    vec![(EntryOf { log_id: log_id(1, index), payload }, None)]
}

/// A state without a remover thread: engines are deleted at once.
fn open(disk: &FlakyDisk) -> Arc<State> {
    open_on(Arc::new(disk.clone())).0
}

#[test]
fn a_staged_snapshot_is_not_overwritten() {
    let disk = FlakyDisk::default();
    let state = open(&disk);
    let waiting = state.stage().unwrap();
    // The leader got no response and sends it again.
    assert!(state.stage().is_err());
    assert!(disk.engines().unwrap().contains(&"state-2".to_owned()));
    drop(waiting);
    assert!(state.stage().is_ok());
}

#[test]
fn an_aborted_snapshot_is_deleted_in_the_background_and_blocks_staging_until_then() {
    let disk = FlakyDisk::default();
    let (state, mut to_remove) = open_on(Arc::new(disk.clone()));
    drop(state.stage().unwrap());
    assert_eq!((disk.engines().unwrap().len(), state.stage().is_ok()), (2, false));
    drop(to_remove.try_recv().unwrap());
    assert_eq!((disk.engines().unwrap().len(), state.stage().is_ok()), (1, true));
}

#[test]
fn a_snapshot_that_may_already_be_named_current_is_not_deleted() {
    let disk = FlakyDisk::default();
    let state = open(&disk);
    let mut applier = applier_for(state.clone());
    let staged = state.stage().unwrap();
    disk.fails.store(true, Ordering::Relaxed);
    assert!(applier.install(staged).is_err());
    disk.fails.store(false, Ordering::Relaxed);
    // The leader sends it again before the member has stopped.
    assert!(state.stage().is_err());
    assert_eq!(current::read(&disk).unwrap().unwrap(), "state-2");
}

#[test]
fn a_replaced_engine_is_deleted_after_its_last_reader() {
    let disk = Arc::new(FlakyDisk { is_unshared: true, ..FlakyDisk::default() });
    let (state, mut to_remove) = open_on(disk.clone());
    let (mut applier, read) = (applier_for(state.clone()), state.engine());
    applier.install(state.stage().unwrap()).unwrap();
    assert_eq!(disk.engines().unwrap().len(), 2);
    assert!(to_remove.is_empty());
    drop(read);
    applier.apply(Vec::new()).unwrap();
    assert_eq!(disk.engines().unwrap().len(), 2, "apply does not wait for the files to go");
    drop(to_remove.try_recv().unwrap());
    assert_eq!(disk.engines().unwrap(), ["state-2"]);
}

fn send(from: &Applier, to: &mut Applier) {
    let staged = to.state.stage().unwrap();
    let (mut loader, (head, _known)) = (crate::snapshot::Loader::new(staged.engine().unwrap().clone()), tokio::sync::oneshot::channel());
    crate::snapshot::stream_rows(from.state.engine().as_ref(), 7, head, &mut |chunk| loader.feed(&chunk?)).unwrap();
    loader.finish().unwrap();
    to.install(staged).unwrap();
}

/// In an idle cluster, no later entry would publish what the install missed.
#[tokio::test]
async fn an_installed_snapshot_takes_effect_at_once_and_survives_a_crash() {
    use tricorn_proto::etcdserverpb::{AuthRoleAddRequest, CompactionRequest, LeaseGrantRequest, PutRequest};
    let disk = FlakyDisk::default();
    let [mut ahead, mut behind] = [&FlakyDisk::default(), &disk].map(|disk| applier_for(open(disk)));
    let role = peer::auth_command::Op::RoleAdd(AuthRoleAddRequest { name: "r".into() });
    let ops = [
        Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() }),
        Op::Compact(CompactionRequest { revision: 2, physical: false }),
        Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 60 }),
        Op::Auth(peer::AuthCommand { op: Some(role) }),
        Op::Quota(peer::SetQuota { bytes: 7 }),
    ];
    (0..).zip(ops).for_each(|(index, op)| ahead.apply(batch_of(index, op)).unwrap());
    behind.tokens.changed(&[TokenChange::Issued { token: "old".into(), user: "u".into() }]);
    let options = crate::WatchOptions { key: "k".into(), ..crate::WatchOptions::default() };
    let watches = Arc::new(WatchableStore::new(behind.state.clone()));
    behind.hub = watches.hub.clone();
    let mut watch = crate::Watcher::new(watches, options);
    send(&ahead, &mut behind);

    let observed = |Applier { state, lessor, .. }: &Applier| {
        (state.applied.borrow().index, state.compacted(), lessor.ids(), state.auth().revision, state.quota())
    };
    assert_eq!(
        [observed(&behind), observed(&applier_for(open(&FlakyDisk { disk: disk.disk.crash(), ..FlakyDisk::default() })))],
        [(); 2].map(|()| (4, 2, vec![9], 2, Some(7)))
    );
    assert_eq!(behind.tokens.user("old"), None, "it may have been revoked meanwhile");
    let message = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
    assert!(matches!(message, Ok(Some(crate::WatchMessage::Events { revision: 2, .. }))), "{message:?}");
}

#[test]
fn caches_are_dropped_with_the_engine_that_a_snapshot_replaces() {
    let filled = |keys: u64, byte: u8| {
        let mut applier = applier_for(open(&FlakyDisk::default()));
        for index in 0..2000 {
            let (key, value) = (format!("k{:04}", index % keys).into(), vec![byte; 1000].into());
            applier.apply(batch_of(index, Op::Put(tricorn_proto::etcdserverpb::PutRequest { key, value, ..Default::default() }))).unwrap();
        }
        applier
    };
    let observed = |state: &State| {
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        let count = state.read(|reader| reader.range(&RangeRequest { limit: 1, ..all.clone() })).unwrap().count;
        (count, state.read(|reader| reader.range_encoded(&all)).unwrap())
    };
    // The same number of revisions, but different rows.
    let (mut corrupt, healthy) = (filled(2000, 1), filled(1999, 2));
    assert!(observed(&corrupt.state) == observed(&corrupt.state));
    send(&healthy, &mut corrupt);
    assert!(observed(&corrupt.state) == observed(&healthy.state));
}

#[test]
fn entries_out_of_order_are_not_applied() {
    let state = open(&FlakyDisk::default());
    let mut applier = applier_for(state.clone());
    for (given, is_next, applied) in [
        (vec![1], false, 0),
        (vec![0, 1], true, 1),
        (vec![1], false, 1),
        (vec![3], false, 1),
        // Not even the first entry of such a batch.
        (vec![2, 4], false, 1),
        (vec![2, 2], false, 1),
        (vec![2, 3], true, 3),
    ] {
        let blank = |index: &u64| (EntryOf { log_id: log_id(1, *index), payload: EntryPayload::Blank }, None);
        assert_eq!(applier.apply(given.iter().map(blank).collect()).is_ok(), is_next, "{given:?}");
        assert_eq!(state.applied.borrow().index, applied, "{given:?}");
    }
}

#[test]
fn the_digest_depends_on_the_commands_and_not_on_restarts() {
    let put = |key: &'static str| Op::Put(tricorn_proto::etcdserverpb::PutRequest { key: key.into(), ..Default::default() });
    let digests = |first, is_restarted, is_from_before_digests| {
        let disk = FlakyDisk::default();
        let mut applier = applier_for(open(&disk));
        applier.apply(batch_of(0, put(first))).unwrap();
        if is_from_before_digests {
            Position { digest: None, ..applier.position.clone() }.store(applier.state.engine().as_ref()).unwrap();
        }
        if is_restarted {
            applier = applier_for(open(&disk));
        }
        (1..MILESTONE_ENTRIES + 2).for_each(|index| applier.apply(batch_of(index, put("k"))).unwrap());
        let state = if is_restarted { open(&disk) } else { applier.state.clone() };
        state.applied.borrow().digests
    };
    let usual = digests("a", false, false);
    assert_eq!(usual.map(|digest| digest.unwrap().index), [MILESTONE_ENTRIES + 1, MILESTONE_ENTRIES]);
    assert_eq!(digests("a", true, false), usual);
    assert!(digests("b", false, false).iter().all(|other| !usual.contains(other)));
    assert_eq!(digests("a", true, true), [None; 2]);
}

#[test]
fn small_responses_are_returned_after_large_ones_use_up_the_budget() {
    let response = |bytes| {
        let prev_kv = Some(tricorn_proto::mvccpb::KeyValue { value: vec![0; bytes].into(), ..Default::default() });
        Reply::Put(tricorn_proto::etcdserverpb::PutResponse { header: None, prev_kv })
    };
    let mut budget = 10_000;
    let given = [6000, 6000, 3500, 2000, 900, 900].map(|bytes| within_budget(response(bytes), &mut budget).is_ok());
    assert_eq!(given, [true, false, true, false, true, true]);
}

#[test]
fn compacted_rows_are_purged_under_continuous_writes() {
    use tricorn_proto::etcdserverpb::{CompactionRequest, PutRequest};
    let state = open(&FlakyDisk::default());
    let mut applier = applier_for(state.clone());
    let put = || Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
    let compact = Op::Compact(CompactionRequest { revision: 1000, physical: false });
    let ops = std::iter::repeat_with(put).take(1000).chain([compact]).chain(std::iter::repeat_with(put).take(MAX_PURGE_LAG_ROWS + 1000));
    for (index, op) in (0..).zip(ops) {
        applier.apply(batch_of(index, op)).unwrap();
    }
    assert_eq!(*state.purged_revision.borrow(), 1000);
}
