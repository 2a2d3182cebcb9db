use serde_json::{Value, json};

use super::*;
use crate::testing::{Driver, delta, info, on, pod, with};

fn victim() -> Value {
    on("w1", pod("victim", 0, "4"))
}

fn terminating(pod: Value) -> Value {
    with(pod, "/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"))
}

fn nominated(node: &str, pod: Value) -> Value {
    with(pod, "/status/nominatedNodeName", json!(node))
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
    let conditions = json!([{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]);
    let preempted = with(terminating(victim()), "/status/conditions", conditions);
    let mut driver = Driver::new([preempted, on("w2", pod("fixture", 99, "4")), nominated("w1", pod("first", 10, "3"))]);
    driver.expect(&["not eligible due to a terminating pod on the nominated node"]);
    driver.delete(victim());
    driver.apply(pod("replacement", 0, "4"));
    driver.expect(&["replacement: 0/2 nodes are available"]);
    driver.wait(1);
    driver.expect(&["first: bind w1", "replacement: 0/2 nodes are available"]);
}

#[test]
fn a_pod_that_terminates_for_another_reason_does_not_hold_up_preemption() {
    let stuck = terminating(on("w1", pod("stuck", 0, "0")));
    let mut driver = Driver::new([stuck, victim(), on("w2", pod("fixture", 99, "4")), nominated("w1", pod("first", 10, "3"))]);
    driver.expect(&["first: preempt victim on w1"]);
}

#[test]
fn the_nominated_node_is_used_if_the_pod_fits_there_and_is_kept_for_it() {
    let busy = on("w2", pod("busy", 0, "2"));
    Driver::new([busy.clone(), nominated("w2", pod("p", 0, "1"))]).expect(&["p: bind w2"]);
    Driver::new([busy.clone(), nominated("w2", pod("p", 0, "3"))]).expect(&["p: bind w1"]);
    Driver::new([busy.clone(), nominated("gone", pod("p", 0, "1"))]).expect(&["p: bind w1"]);
    Driver::new([busy, pod("earlier", 0, "1"), nominated("w1", pod("p", 0, "4"))]).expect(&["earlier: bind w2", "p: bind w1"]);
}

#[test]
fn preemption_ends_the_nominations_of_lower_priority_on_its_node() {
    let mut driver = after_preemption();
    driver.apply(pod("greater", 20, "3"));
    driver.expect(&["greater: preempt victim on w1, displace first"]);
}

#[test]
fn a_pod_that_is_only_nominated_satisfies_no_affinity() {
    let mut driver =
        Driver::new([victim(), on("w2", pod("fixture", 99, "4")), with(pod("db", 10, "3"), "/metadata/labels/app", json!("db"))]);
    driver.expect(&["db: preempt victim on w1"]);
    let term = json!([{"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "db"}}}]);
    driver.apply(with(pod("web", 0, "0"), "/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", term));
    driver.expect(&["2 node(s) didn't match pod affinity rules"]);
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

#[test]
fn a_pod_that_ends_can_make_preemption_work_for_one_that_another_plugin_rejected() {
    let with_port = |mut pod: Value| {
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        pod
    };
    let large = on("w1", pod("large", 99, "4"));
    let holders = [on("w1", with_port(pod("low", 0, "0"))), on("w2", with_port(pod("high", 99, "0")))];
    let mut driver = Driver::new(holders.into_iter().chain([large.clone(), with_port(pod("p", 10, "1"))]));
    driver.expect(&["2 node(s) didn't have free ports"]);
    driver.delete(large);
    driver.wait(1);
    driver.expect(&["p: preempt low on w1"]);
}

#[test]
fn only_a_selected_pod_requeues_those_with_anti_affinity_or_spreading() {
    let web = |pod: Value| with(pod, "/metadata/labels/app", json!("web"));
    let rule = json!([{"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "web"}},
        "maxSkew": 1, "minDomains": 3, "whenUnsatisfiable": "DoNotSchedule"}]);
    for path in ["/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution", "/spec/topologySpreadConstraints"] {
        let (selected, other) = (on("w1", web(pod("a", 0, "0"))), on("w1", pod("other", 0, "0")));
        let waiting = with(web(pod("p", 0, "0")), path, rule.clone());
        let mut driver = Driver::new([selected.clone(), other.clone(), on("w2", web(pod("b", 0, "0"))), waiting]);
        driver.expect(&["p: 0/2 nodes are available"]);
        driver.wait(10);
        driver.delete(other);
        driver.expect(&[]);
        driver.delete(selected);
        driver.expect(&["p: bind w1"]);
    }
}

#[test]
fn a_new_leader_starts_with_the_pods_that_were_not_rejected_before() {
    let rejected = with(pod("a", 0, "9"), "/status/conditions", json!([{"type": "PodScheduled", "status": "False"}]));
    let mut driver = Driver::new([]);
    let updates = [rejected, pod("b", 0, "1")].map(|pod| Update::Pod(delta(pod)));
    driver.scheduler.load(updates.into(), driver.now);
    driver.expect(&["b: bind w1", "a: 0/2 nodes are available"]);
}
