use serde_json::{Value, json};

use super::*;
use crate::testing::{Driver, info, on, pod, with};

fn victim() -> Value {
    on("w1", pod("victim", 0, "4"))
}

/// Both nodes are full, and `first` has just preempted the only pod that it can.
fn after_preemption() -> Driver {
    let mut driver = Driver::new([victim(), on("w2", pod("fixture", 99, "4")), pod("first", 10, "3")]);
    driver.expect(&["first: preempt victim on w1"]);
    driver
}

#[test]
fn two_pods_are_not_nominated_for_the_same_capacity() {
    let mut driver = after_preemption();
    driver.apply(pod("second", 10, "3"));
    driver.expect(&["second: 0/2 nodes are available"]);
    driver.delete(victim());
    driver.apply(pod("third", 10, "3"));
    driver.expect(&["third: 0/2 nodes are available"]);
    driver.wait(1);
    driver.expect(&["first: bind w1", "second: 0/2 nodes are available", "third: 0/2 nodes are available"]);
}

#[test]
fn a_nomination_ends_when_the_pod_can_no_longer_fit() {
    let mut driver = after_preemption();
    driver.delete(victim());
    driver.apply(on("w1", pod("greater", 20, "2")));
    driver.apply(pod("small", 0, "1"));
    driver.wait(1);
    driver.expect(&["first: 0/2 nodes are available", "small: bind w1"]);
}

#[test]
fn a_late_failure_does_not_end_the_nomination_of_a_new_pod_with_the_same_name() {
    let mut driver = after_preemption();
    let small = info(pod("small", 0, "1"));
    driver.scheduler.finish(&info(with(pod("first", 10, "3"), "/metadata/uid", json!("earlier"))), Outcome::Failed, driver.now);
    assert_eq!(driver.scheduler.nominator.ahead_of(&small).len(), 1);
    driver.scheduler.finish(&info(pod("first", 10, "3")), Outcome::Failed, driver.now);
    assert!(driver.scheduler.nominator.ahead_of(&small).is_empty());
}

#[test]
fn a_new_leader_keeps_capacity_for_a_pod_whose_victims_are_terminating() {
    let terminating = with(victim(), "/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    let nominated = with(pod("first", 10, "3"), "/status/nominatedNodeName", json!("w1"));
    let mut driver = Driver::new([terminating, on("w2", pod("fixture", 99, "4")), nominated]);
    driver.expect(&["not eligible due to a terminating pod on the nominated node"]);
    driver.delete(victim());
    driver.apply(pod("replacement", 0, "4"));
    driver.expect(&["replacement: 0/2 nodes are available"]);
    driver.wait(1);
    driver.expect(&["first: bind w1", "replacement: 0/2 nodes are available"]);
}

#[test]
fn binding_a_pod_requeues_those_with_affinity_to_it() {
    let term = json!([{"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "db"}}}]);
    let mut driver =
        Driver::new([with(pod("web", 0, "1"), "/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", term)]);
    driver.expect(&["didn't match pod affinity rules"]);
    let db = with(pod("db", 0, "1"), "/metadata/labels", json!({"app": "db"}));
    driver.apply(db.clone());
    driver.expect(&["db: bind w1"]);
    driver.apply(on("w1", db));
    driver.wait(1);
    driver.expect(&["web: bind w1"]);
}

#[test]
fn a_failed_binding_frees_the_node_unless_the_watch_showed_it_bound() {
    for (was_bound, expected) in [(false, &["a: bind w1"][..]), (true, &[])] {
        let mut driver = Driver::new([on("w2", pod("fixture", 0, "4")), pod("a", 0, "4")]);
        let (assumed, _) = driver.next_action().unwrap();
        if was_bound {
            driver.apply(on("w1", pod("a", 0, "4")));
        }
        driver.scheduler.finish(&assumed, Outcome::Failed, driver.now);
        assert_eq!(driver.scheduler.cache.pod(&assumed.key).is_some(), was_bound);
        driver.expect(&[]);
        driver.wait(1);
        driver.expect(expected);
    }
}

#[test]
fn pods_of_other_schedulers_are_left_alone() {
    Driver::new([with(pod("a", 0, "1"), "/spec/schedulerName", json!("other"))]).expect(&[]);
}
