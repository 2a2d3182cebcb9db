//! What a controller has asked for and not yet seen in its cache, so that a lagging cache is not acted on twice.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tricorn_client::{Change, Informer, Key, Kind};

/// After this many seconds an expectation is given up: the events must have been missed.
const GIVE_UP_SECONDS: u64 = 300;

struct Expected {
    creations: i64,
    deletions: HashSet<String>,
    since: Instant,
}

/// Outstanding creations and deletions of each owner.
#[derive(Default)]
pub(crate) struct Expectations {
    owners: Mutex<HashMap<Key, Expected>>,
}

impl Expectations {
    /// Whether everything asked for on behalf of `owner` has been seen (or given up).
    pub(crate) fn satisfied(&self, owner: &Key) -> bool {
        self.left(owner).is_none()
    }

    /// How long it is until what has not been seen is given up. No event says so: the owner has to be looked at then.
    pub(crate) fn left(&self, owner: &Key) -> Option<Duration> {
        let owners = self.owners.lock();
        let open = owners.get(owner).filter(|expected| expected.creations > 0 || !expected.deletions.is_empty())?;
        Duration::from_secs(GIVE_UP_SECONDS).checked_sub(open.since.elapsed())
    }

    /// Before asking: `creations` new objects are expected, and that `to_delete` go from `cache`.
    pub(crate) fn expect<K: Kind>(&self, owner: &Key, creations: usize, to_delete: &[Arc<K>], cache: &Informer<K>) {
        let creations = i64::try_from(creations).unwrap_or(i64::MAX);
        let deletions = to_delete.iter().filter_map(|object| object.meta().uid.clone()).collect();
        self.owners.lock().insert(owner.clone(), Expected { creations, deletions, since: Instant::now() });
        // What somebody else has deleted may have been seen to go before this, and will not be seen again.
        let stays = |object: &K| {
            let seen = cache.get(&Key::of(object));
            seen.is_some_and(|seen| seen.meta().uid == object.meta().uid && seen.meta().deletion_timestamp.is_none())
        };
        for object in to_delete.iter().filter(|object| !stays(object)) {
            self.deleted(owner, object.meta().uid.as_deref().unwrap_or_default());
        }
    }

    /// Takes in what the cache shows of an object of `owner`.
    pub(crate) fn saw<K: Kind>(&self, owner: &Key, change: &Change<K>) {
        let meta = change.latest().meta();
        if matches!(change, Change::Added(_)) {
            self.created(owner);
        }
        if matches!(change, Change::Deleted(_)) || meta.deletion_timestamp.is_some() {
            self.deleted(owner, meta.uid.as_deref().unwrap_or_default());
        }
    }

    /// One creation was seen, or failed.
    pub(crate) fn created(&self, owner: &Key) {
        if let Some(expected) = self.owners.lock().get_mut(owner) {
            expected.creations -= 1;
        }
    }

    /// The deletion of `uid` was seen, or failed.
    pub(crate) fn deleted(&self, owner: &Key, uid: &str) {
        if let Some(expected) = self.owners.lock().get_mut(owner) {
            expected.deletions.remove(uid);
        }
    }

    /// The owner is gone.
    pub(crate) fn forget(&self, owner: &Key) {
        self.owners.lock().remove(owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::pods::build::{deleting, pod};

    #[test]
    fn satisfied_when_all_was_seen() {
        let (expectations, cache) = (Expectations::default(), Informer::new());
        let owner = Key::new("default", "web");
        let to_delete = [Arc::new(pod("x", "Running"))];
        cache.apply(pod("x", "Running"));
        assert!(expectations.satisfied(&owner));
        expectations.expect(&owner, 1, &to_delete, &cache);
        assert!(!expectations.satisfied(&owner));
        expectations.created(&owner);
        assert!(!expectations.satisfied(&owner));
        expectations.deleted(&owner, "uid-y");
        assert!(!expectations.satisfied(&owner));
        expectations.deleted(&owner, "uid-x");
        assert!(expectations.satisfied(&owner));
        expectations.expect(&owner, 5, &[], &cache);
        expectations.forget(&owner);
        assert!(expectations.satisfied(&owner));
    }

    #[test]
    fn what_is_on_its_way_out_need_not_be_gone() {
        let owner = Key::new("default", "web");
        let (there, going) = (Arc::new(pod("x", "Running")), Arc::new(deleting(pod("x", "Running"))));
        let to_delete = [there.clone()];
        for (change, is_made, is_removed) in [
            (Change::Added(there.clone()), true, false),
            (Change::Added(going.clone()), true, true),
            (Change::Updated { old: there.clone(), new: there.clone() }, false, false),
            (Change::Updated { old: there.clone(), new: going }, false, true),
            (Change::Deleted(there), false, true),
        ] {
            let (making, removing, cache) = (Expectations::default(), Expectations::default(), Informer::new());
            cache.apply(pod("x", "Running"));
            making.expect(&owner, 1, &[], &cache);
            removing.expect(&owner, 0, &to_delete, &cache);
            making.saw(&owner, &change);
            removing.saw(&owner, &change);
            assert_eq!((making.satisfied(&owner), removing.satisfied(&owner)), (is_made, is_removed), "{change:?}");
        }
    }

    #[test]
    fn what_went_before_it_was_expected_to_is_not_waited_for() {
        let owner = Key::new("default", "web");
        let to_delete = [Arc::new(pod("x", "Running"))];
        let mut namesake = pod("x", "Running");
        namesake.metadata.uid = Some("another".into());
        for (case, seen, satisfied) in [
            ("there", Some(pod("x", "Running")), false),
            ("gone", None, true),
            ("going", Some(deleting(pod("x", "Running"))), true),
            ("replaced", Some(namesake), true),
        ] {
            let (expectations, cache) = (Expectations::default(), Informer::new());
            if let Some(seen) = seen {
                cache.apply(seen);
            }
            expectations.expect(&owner, 0, &to_delete, &cache);
            assert_eq!(expectations.satisfied(&owner), satisfied, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_never_seen_is_given_up_when_it_was_said_to_be() {
        let (expectations, owner) = (Expectations::default(), Key::new("default", "web"));
        expectations.expect::<k8s_openapi::api::core::v1::Pod>(&owner, 1, &[], &Informer::new());
        tokio::time::advance(Duration::from_secs(100)).await;
        assert_eq!(expectations.left(&owner), Some(Duration::from_secs(200)));
        tokio::time::advance(Duration::from_secs(201)).await;
        assert!(expectations.satisfied(&owner));
    }
}
