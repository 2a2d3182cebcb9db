#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;
use crate::policy::fixtures::{NODE, address, allow, config, parse, pod, policy};
use crate::policy::pod::WatchedPod;

fn info(pod: &Value) -> Arc<PodInfo> {
    parse::<WatchedPod>(pod).info
}

/// A state whose first steps have been taken.
fn synced(policies: impl IntoIterator<Item = Value>, pods: &[Value]) -> State {
    let mut state = State::new(&config(&["10.42.0.0/16"]));
    policies.into_iter().enumerate().for_each(|(i, spec)| state.set_policy(&policy("shop", &format!("p{i}"), 1, spec)));
    pods.iter().for_each(|pod| state.set_pod(info(pod)));
    state.take_steps();
    state
}

/// The kind of each write of the next steps.
fn writes(state: &mut State) -> String {
    let kind = |change: &SetChange| match change {
        SetChange::Create { .. } => "create",
        SetChange::Add(..) => "add",
        SetChange::Delete(..) => "delete",
        SetChange::Remove(_) => "remove",
    };
    let kinds = |step: Step| match step {
        Step::Sets(changes) => changes.iter().map(kind).collect(),
        Step::Rules(family, _) => vec![family.as_str()],
    };
    state.take_steps().into_iter().flat_map(kinds).collect::<Vec<_>>().join(" ")
}

fn owner(state: &mut State, of: &str) -> Option<String> {
    state.take_steps();
    state.addresses.endpoint(address(of)).map(|endpoint| endpoint.pod.uid.clone())
}

#[test]
fn without_policies_a_pod_costs_one_set_entry() {
    let mut state = synced([], &[]);
    state.attach(info(&pod("web", NODE, &[])), &[address("10.42.0.2")], Some("veth1".into()));
    assert_eq!(writes(&mut state), "add");
    state.set_pod(info(&pod("web", NODE, &["10.42.0.2"])));
    assert_eq!(writes(&mut state), "");
    state.detach("web");
    assert_eq!(writes(&mut state), "delete");
}

#[test]
fn a_pod_causes_the_same_writes_under_ten_and_a_thousand_policies() {
    let cost = |policies: usize| {
        let specs = (0..policies).map(|i| allow(&format!("client-{i}"), &format!("server-{i}")));
        let mut state = synced(specs, &[pod("server-0", NODE, &["10.42.0.2"])]);
        state.set_pod(info(&pod("client-0", "there", &["10.42.1.2"])));
        let of_peer = writes(&mut state);
        state.attach(info(&pod("server-1", NODE, &[])), &[address("10.42.0.3")], None);
        let of_target = writes(&mut state);
        (of_peer, of_target, state.rules[&IpFamily::V4].chains().map(|(_, _, rules)| rules.len()).sum::<usize>())
    };
    assert_eq!(cost(10), cost(1000));
    assert_eq!(cost(10).0, "add");
}

#[test]
fn entries_are_deleted_before_the_rules_change_and_added_after() {
    let mut state = synced([allow("a", "web"), allow("b", "web")], &[pod("web", NODE, &["10.42.0.2"]), pod("a", "there", &["10.42.1.2"])]);
    state.remove_pod("a");
    state.set_pod(info(&pod("b", "there", &["10.42.1.2"])));
    state.set_policy(&policy("shop", "new", 2, allow("c", "web")));
    assert_eq!(writes(&mut state), "delete create IPv4 add");
    assert_eq!(state.take_released(), BTreeSet::from([address("10.42.1.2")]));
}

#[test]
fn a_sandboxs_address_wins_over_statuses() {
    let mut state = synced([], &[pod("old", NODE, &["10.42.0.2"])]);
    assert_eq!(owner(&mut state, "10.42.0.2").unwrap(), "old");
    state.set_pod(info(&pod("new", NODE, &["10.42.0.9"])));
    state.attach(info(&pod("new", NODE, &[])), &[address("10.42.0.2")], None);
    assert_eq!((owner(&mut state, "10.42.0.2").unwrap().as_str(), owner(&mut state, "10.42.0.9")), ("new", None));

    state.remove_pod("new");
    assert_eq!(owner(&mut state, "10.42.0.2").unwrap(), "new", "a deleted pod keeps its rules until its sandbox stops");
    state.detach("new");
    state.set_pod(info(&pod("old", NODE, &["10.42.0.2"])));
    assert_eq!(owner(&mut state, "10.42.0.2"), None);
}

#[test]
fn a_static_pod_keeps_its_address_when_its_mirror_pod_reports_it() {
    let mut state = synced([], &[]);
    state.attach(info(&pod("static", NODE, &[])), &[address("10.42.0.2")], None);
    let mut mirror = pod("mirror", NODE, &["10.42.0.2"]);
    mirror["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    state.set_pod(info(&mirror));
    assert_eq!(owner(&mut state, "10.42.0.2").unwrap(), "static");
}

#[test]
fn an_older_version_of_a_pod_does_not_replace_a_newer_one() {
    let mut newer = pod("web", NODE, &[]);
    (newer["metadata"]["resourceVersion"], newer["metadata"]["labels"]) = (json!("5"), json!({"app": "db"}));
    let mut state = synced([allow("a", "db")], &[newer]);
    state.attach(info(&pod("web", NODE, &[])), &[address("10.42.0.2")], None);
    state.take_steps();
    assert_eq!(state.policies().active().len(), 1);
}

#[test]
fn policies_are_current_once_they_are_no_older_than_a_list() {
    let mut state = synced([], &[]);
    state.set_policy(&policy("shop", "a", 5, json!({})));
    state.set_policy(&policy("other", "b", 5, json!({})));
    let is_current = |listed: &[(&str, u64)], list_version| {
        let listed = listed.iter().map(|(name, version)| ((*name).to_owned(), *version)).collect();
        state.policies().are_as_new_as("shop", &listed, list_version)
    };
    assert!(is_current(&[("a", 5)], 9) && is_current(&[("a", 4)], 4) && is_current(&[], 4));
    assert!(!is_current(&[("a", 6)], 9), "an update is missing");
    assert!(!is_current(&[("a", 5), ("b", 5)], 9), "a policy is missing");
    assert!(!is_current(&[], 9), "a deletion is missing");
}
