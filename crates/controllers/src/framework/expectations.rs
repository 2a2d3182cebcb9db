//! Tracks the creations and deletions that a controller has requested but not yet observed, so that a stale cache does not make it
//! repeat them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tricorn_client::{Change, Informer, Key, Kind};

/// Expectations expire after this time, on the assumption that the watch events were missed.
const EXPECTATIONS_TIMEOUT: Duration = Duration::from_mins(5);

struct Pending {
    creations: i64,
    deletions: HashSet<String>,
    since: Instant,
}

/// Outstanding creations and deletions of each owner.
#[derive(Default)]
pub(crate) struct Expectations {
    owners: Mutex<HashMap<Key, Pending>>,
}

impl Expectations {
    /// Whether all expectations of `owner` have been observed or have expired.
    pub(crate) fn satisfied(&self, owner: &Key) -> bool {
        self.time_until_expiry(owner).is_none()
    }

    /// The time until the unsatisfied expectations of `owner` expire. Expiry causes no event, so the caller must requeue the owner then.
    pub(crate) fn time_until_expiry(&self, owner: &Key) -> Option<Duration> {
        let owners = self.owners.lock();
        let pending = owners.get(owner).filter(|expected| expected.creations > 0 || !expected.deletions.is_empty())?;
        EXPECTATIONS_TIMEOUT.checked_sub(pending.since.elapsed())
    }

    /// Expects `creations` new objects, and the removal of `to_delete` from `cache`. Call it before sending the requests.
    pub(crate) fn expect<K: Kind>(&self, owner: &Key, creations: usize, to_delete: &[Arc<K>], cache: &Informer<K>) {
        let creations = i64::try_from(creations).unwrap_or(i64::MAX);
        let deletions = to_delete.iter().filter_map(|object| object.meta().uid.clone()).collect();
        self.owners.lock().insert(owner.clone(), Pending { creations, deletions, since: Instant::now() });
        // A deletion by another client may already have been observed, and no further event would report it.
        let is_still_cached = |object: &K| {
            let cached = cache.get(&Key::of(object));
            cached.is_some_and(|cached| cached.meta().uid == object.meta().uid && cached.meta().deletion_timestamp.is_none())
        };
        for object in to_delete.iter().filter(|object| !is_still_cached(object)) {
            self.deletion_observed(owner, object.meta().uid.as_deref().unwrap_or_default());
        }
    }

    /// Updates the expectations of `owner` from a change to one of its objects.
    pub(crate) fn observe<K: Kind>(&self, owner: &Key, change: &Change<K>) {
        let meta = change.latest().meta();
        if matches!(change, Change::Added(_)) {
            self.creation_observed(owner);
        }
        if matches!(change, Change::Deleted(_)) || meta.deletion_timestamp.is_some() {
            self.deletion_observed(owner, meta.uid.as_deref().unwrap_or_default());
        }
    }

    /// Records that one creation was observed, or that its request failed.
    pub(crate) fn creation_observed(&self, owner: &Key) {
        if let Some(expected) = self.owners.lock().get_mut(owner) {
            expected.creations -= 1;
        }
    }

    /// Records that the deletion of `uid` was observed, or that its request failed.
    pub(crate) fn deletion_observed(&self, owner: &Key, uid: &str) {
        if let Some(expected) = self.owners.lock().get_mut(owner) {
            expected.deletions.remove(uid);
        }
    }

    /// Drops the expectations of `owner`.
    pub(crate) fn forget(&self, owner: &Key) {
        self.owners.lock().remove(owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::pods::build::{deleting, pod};

    #[test]
    fn satisfied_once_all_creations_and_deletions_are_observed() {
        let (expectations, cache) = (Expectations::default(), Informer::new());
        let owner = Key::new("default", "web");
        let to_delete = [Arc::new(pod("x", "Running"))];
        cache.apply(pod("x", "Running"));
        assert!(expectations.satisfied(&owner));
        expectations.expect(&owner, 1, &to_delete, &cache);
        assert!(!expectations.satisfied(&owner));
        expectations.creation_observed(&owner);
        assert!(!expectations.satisfied(&owner));
        expectations.deletion_observed(&owner, "uid-y");
        assert!(!expectations.satisfied(&owner));
        expectations.deletion_observed(&owner, "uid-x");
        assert!(expectations.satisfied(&owner));
        expectations.expect(&owner, 5, &[], &cache);
        expectations.forget(&owner);
        assert!(expectations.satisfied(&owner));
    }

    #[test]
    fn a_deletion_timestamp_satisfies_an_expected_deletion() {
        let owner = Key::new("default", "web");
        let (running, terminating) = (Arc::new(pod("x", "Running")), Arc::new(deleting(pod("x", "Running"))));
        let to_delete = [running.clone()];
        for (change, is_created, is_deleted) in [
            (Change::Added(running.clone()), true, false),
            (Change::Added(terminating.clone()), true, true),
            (Change::Updated { old: running.clone(), new: running.clone() }, false, false),
            (Change::Updated { old: running.clone(), new: terminating }, false, true),
            (Change::Deleted(running), false, true),
        ] {
            let (creating, removing, cache) = (Expectations::default(), Expectations::default(), Informer::new());
            cache.apply(pod("x", "Running"));
            creating.expect(&owner, 1, &[], &cache);
            removing.expect(&owner, 0, &to_delete, &cache);
            creating.observe(&owner, &change);
            removing.observe(&owner, &change);
            assert_eq!((creating.satisfied(&owner), removing.satisfied(&owner)), (is_created, is_deleted), "{change:?}");
        }
    }

    #[test]
    fn a_deletion_observed_before_it_was_expected_is_not_awaited() {
        let owner = Key::new("default", "web");
        let to_delete = [Arc::new(pod("x", "Running"))];
        let mut same_name = pod("x", "Running");
        same_name.metadata.uid = Some("another".into());
        for (case, cached, satisfied) in [
            ("there", Some(pod("x", "Running")), false),
            ("gone", None, true),
            ("going", Some(deleting(pod("x", "Running"))), true),
            ("replaced", Some(same_name), true),
        ] {
            let (expectations, cache) = (Expectations::default(), Informer::new());
            if let Some(cached) = cached {
                cache.apply(cached);
            }
            expectations.expect(&owner, 0, &to_delete, &cache);
            assert_eq!(expectations.satisfied(&owner), satisfied, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unobserved_expectations_expire_at_the_reported_time() {
        let (expectations, owner) = (Expectations::default(), Key::new("default", "web"));
        expectations.expect::<k8s_openapi::api::core::v1::Pod>(&owner, 1, &[], &Informer::new());
        tokio::time::advance(Duration::from_secs(100)).await;
        assert_eq!(expectations.time_until_expiry(&owner), Some(Duration::from_secs(200)));
        tokio::time::advance(Duration::from_secs(201)).await;
        assert!(expectations.satisfied(&owner));
    }
}
