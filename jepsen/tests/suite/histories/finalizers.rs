//! Histories for the finalizer checker.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::kubernetes::finalizers::{
    CREATE, DELETE, DeleteRequest, GET, Named, ObjectState, REMOVE_FINALIZER, RemoveFinalizer, check,
};

fn named() -> Named {
    Named { name: "a".into() }
}

fn seen(version: i64, finalizers: &[&str], deleted: Option<&str>) -> ObjectState {
    let finalizers = finalizers.iter().map(|name| (*name).to_owned()).collect();
    ObjectState { uid: "u".into(), version, finalizers, deleted: deleted.map(str::to_owned) }
}

impl HistoryBuilder {
    fn made(&mut self) -> &mut Self {
        self.call(1, CREATE, named(), seen(2, &["x", "y"], None))
    }

    fn looked(&mut self, state: ObjectState) -> &mut Self {
        self.call(2, GET, named(), state)
    }

    fn gone(&mut self) -> &mut Self {
        self.looked(ObjectState::default())
    }

    fn removals(&mut self, finalizer: &str) -> &mut Self {
        let request = RemoveFinalizer { name: "a".into(), uid: "u".into(), finalizer: finalizer.into() };
        self.call(1, REMOVE_FINALIZER, request, json!({}))
    }

    fn ended(&mut self) -> &mut Self {
        self.call(1, DELETE, DeleteRequest { name: "a".into(), uid: "u".into() }, json!({}))
    }
}

#[test]
fn object_that_waits_for_its_finalizers_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.gone().made().ended().looked(seen(3, &["x", "y"], Some("t"))).removals("x").looked(seen(4, &["y"], Some("t")));
    builder.removals("y").gone();
    valid(&check(&builder.history()));
}

#[test]
fn early_or_unrequested_removal_is_invalid() {
    let mut soon = HistoryBuilder::new();
    soon.made().ended().removals("x").gone();
    invalid(&check(&soon.history()), "its finalizer y was never removed");
    let mut exclusive = HistoryBuilder::new();
    exclusive.made().removals("x").removals("y").gone();
    invalid(&check(&exclusive.history()), "was never deleted");
    // The name may have been reused by then.
    let mut other = HistoryBuilder::new();
    other.made().looked(ObjectState { uid: "v".into(), ..seen(9, &["x"], None) });
    invalid(&check(&other.history()), "is gone but was never deleted");
}

#[test]
fn undone_deletion_is_invalid() {
    let mut back = HistoryBuilder::new();
    back.made().looked(seen(3, &["x", "y"], Some("t"))).looked(seen(4, &["x", "y"], None));
    invalid(&check(&back.history()), "was deleted at \"t\", and later at null");
    let mut forgotten = HistoryBuilder::new();
    forgotten.made().ended().looked(seen(2, &["x", "y"], None));
    invalid(&check(&forgotten.history()), "was deleted but has no deletionTimestamp");
    let mut again = HistoryBuilder::new();
    again.made().removals("x").looked(seen(3, &["y"], None)).looked(seen(4, &["x", "y"], None));
    invalid(&check(&again.history()), "has the finalizer x again");
}

#[test]
fn lingering_object_or_finalizer_is_invalid() {
    let mut there = HistoryBuilder::new();
    there.made().ended().removals("x").removals("y").looked(seen(5, &[], Some("t")));
    invalid(&check(&there.history()), "has no finalizers, but still exists");
    let mut kept = HistoryBuilder::new();
    kept.made().ended().removals("x").looked(seen(3, &["x", "y"], Some("t")));
    invalid(&check(&kept.history()), "x, which was removed");
}
