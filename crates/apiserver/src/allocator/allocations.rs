//! Tracks what one request has allocated across its write attempts.

use tricorn_meta::Status;
use tricorn_registry::StoredResource;

/// A cluster IP or a node port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Allocation {
    pub resource: StoredResource,
    pub name: String,
}

impl Allocation {
    pub fn new(resource: &StoredResource, name: impl Into<String>) -> Self {
        Self { resource: resource.clone(), name: name.into() }
    }
}

/// The allocations of one request, across all its write attempts.
#[derive(Debug, Default)]
pub(crate) struct HeldAllocations {
    /// The UID of the Service.
    owner: String,
    /// Created by this request.
    taken: Vec<Allocation>,
    /// In use by the Service when the latest attempt began.
    before: Vec<Allocation>,
}

impl HeldAllocations {
    /// Starts an attempt on the Service with UID `owner`, which currently uses `before`.
    pub(super) fn begin(&mut self, owner: &str, before: Vec<Allocation>) {
        owner.clone_into(&mut self.owner);
        self.before = before;
    }

    pub(super) fn owner(&self) -> &str {
        &self.owner
    }

    pub(super) fn add(&mut self, allocation: Allocation) {
        self.taken.push(allocation);
    }

    /// Removes and returns everything this request has allocated, so that no later attempt reuses it.
    pub(super) fn take_all(&mut self) -> Vec<Allocation> {
        std::mem::take(&mut self.taken)
    }

    /// Whether this request created the allocation.
    pub(super) fn has(&self, allocation: &Allocation) -> bool {
        self.taken.contains(allocation)
    }

    /// Returns an allocation that an earlier attempt created and this one does not use yet.
    pub(super) fn spare(&self, resource: &StoredResource, is_used: impl Fn(&str) -> bool) -> Option<String> {
        let spare = self.taken.iter().find(|one| one.resource == *resource && !is_used(&one.name))?;
        Some(spare.name.clone())
    }

    /// Returns the allocations that are no longer needed once the Service uses `now`.
    pub(super) fn unused(&self, now: &[Allocation]) -> Vec<Allocation> {
        let mut all: Vec<Allocation> = Vec::new();
        for one in self.taken.iter().chain(&self.before) {
            if !now.contains(one) && !all.contains(one) {
                all.push(one.clone());
            }
        }
        all
    }

    /// Returns what can be released after the request failed with `err`: everything, or nothing if the write may still commit.
    pub(super) fn releasable_after(&self, err: &Status) -> &[Allocation] {
        if nothing_written(err) { &self.taken } else { &[] }
    }
}

/// Whether the error guarantees that the write never commits. After a server error, a timeout or a leader change it may be in the Raft log
/// and commit later.
fn nothing_written(err: &Status) -> bool {
    (400..500).contains(&err.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str) -> Allocation {
        Allocation::new(&StoredResource::builtin("", "ranges/servicenodeports", false), name)
    }

    fn held(taken: &[&str], before: &[&str]) -> HeldAllocations {
        let all = |names: &[&str]| names.iter().map(|name| port(name)).collect();
        HeldAllocations { owner: "u".to_owned(), taken: all(taken), before: all(before) }
    }

    #[test]
    fn only_definite_failures_release_allocations() {
        let cases = [
            (Status::already_exists("", "services", "a"), true),
            (Status::modified("", "services", "a"), true),
            (Status::invalid("", "Service", "a", Vec::new()), true),
            (Status::forbidden("", "services", "a", "quota"), true),
            (Status::not_found("", "services", "a"), true),
            (Status::too_large("a"), true),
            (Status::too_many_requests("a", 1), true),
            (Status::timeout("etcdserver: request timed out", 1), false),
            (Status::timeout("etcdserver: leader changed", 1), false),
            (Status::service_unavailable("etcdserver: server stopped"), false),
            (Status::internal("etcdserver: raft: broken"), false),
            (Status::server_timeout("", "services", "create", 1), false),
        ];
        for (err, certain) in cases {
            let expected = if certain { vec![port("30001")] } else { Vec::new() };
            assert_eq!(held(&["30001"], &["30002"]).releasable_after(&err), expected, "{err}");
        }
    }

    #[test]
    fn unused_lists_what_the_service_no_longer_needs() {
        // Allocated by the request, used before, used after, expected to be released.
        let cases = [
            (vec!["1"], vec![], vec!["1"], vec![]),
            (vec!["1", "2"], vec![], vec!["2"], vec!["1"]),
            (vec![], vec!["1"], vec!["1"], vec![]),
            (vec!["2"], vec!["1"], vec!["2"], vec!["1"]),
            (vec!["1"], vec!["1", "3"], vec![], vec!["1", "3"]),
        ];
        for (taken, before, now, expected) in cases {
            let now: Vec<_> = now.iter().map(|name| port(name)).collect();
            let expected: Vec<_> = expected.iter().map(|name| port(name)).collect();
            assert_eq!(held(&taken, &before).unused(&now), expected, "{taken:?} {before:?} {now:?}");
        }
    }

    #[test]
    fn a_retry_reuses_spare_allocations() {
        let held = held(&["30001", "30002"], &[]);
        let used = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let cases = [(used(&[]), Some("30001")), (used(&["30001"]), Some("30002")), (used(&["30001", "30002"]), None)];
        for (used, expected) in cases {
            assert_eq!(held.spare(&port("").resource, |name| used.iter().any(|used| used == name)).as_deref(), expected, "{used:?}");
        }
        let addresses = StoredResource::builtin("networking.k8s.io", "ipaddresses", false);
        assert_eq!(held.spare(&addresses, |_| false), None);
    }
}
