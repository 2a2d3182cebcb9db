//! Tests of the pod state machine.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::*;
use crate::pod::backoff::BackoffEntry;
use crate::pod::observed::Sandbox;

/// A pod after a reboot: the exited containers of its first sandbox, by name and exit code, and a second sandbox.
fn after_a_reboot(ended: &[(&str, i32)]) -> Observed {
    let then = Timestamp::UNIX_EPOCH;
    let sandbox = |attempt: u32| Sandbox {
        id: attempt.to_string(),
        attempt,
        ready: attempt == 1,
        created: then,
        addresses: vec!["10.42.0.9".into()],
    };
    let left = |(name, code): &(&str, i32)| ContainerInstance {
        id: format!("id-{name}"),
        name: (*name).to_owned(),
        sandbox: "0".into(),
        attempt: 0,
        created: then,
        state: State::Exited { started: then, finished: then, code: *code, reason: String::new(), message: String::new() },
        ..ContainerInstance::default()
    };
    Observed { sandboxes: vec![sandbox(1), sandbox(0)], containers: ended.iter().map(left).collect() }
}

fn having_stopped(sandboxes: &[&str]) -> SyncState {
    SyncState { stopped_sandboxes: sandboxes.iter().map(ToString::to_string).collect(), ..SyncState::default() }
}

/// A pod whose containers are all in the second sandbox. Those in `names` are running, and the others have exited with 0.
fn running(pod: &Pod, names: &[&str]) -> Observed {
    let pod_containers = spec::all_containers(pod);
    let mut observed =
        after_a_reboot(&pod_containers.iter().map(|pod_container| (pod_container.container.name.as_str(), 0)).collect::<Vec<_>>());
    observed.sandboxes.truncate(1);
    for (instance, pod_container) in observed.containers.iter_mut().zip(&pod_containers) {
        (instance.sandbox, instance.hash) = ("1".into(), spec::container_hash(&pod_container.container));
        if names.contains(&instance.name.as_str()) {
            instance.state = State::Running { started: Timestamp::UNIX_EPOCH };
        }
    }
    observed
}

fn actions(pod: &Pod, observed: &Observed, sync_state: &SyncState) -> Vec<String> {
    let planned = plan(Input { pod, pod_containers: &spec::all_containers(pod), observed, sync_state, now: Timestamp::UNIX_EPOCH });
    planned.actions.iter().map(ToString::to_string).collect()
}

#[test]
fn a_sandbox_outside_the_pod_cidr_is_replaced() {
    let (other, kill) = (Some("10.42.1.0/24"), Some("kill one within 30s"));
    for (pod_cidr, host_network, policy, age, action, is_failed) in [
        (None, false, "Always", 9, None, false),
        (Some("10.42.0.0/24"), false, "Always", 9, None, false),
        (other, true, "Always", 9, None, false),
        (other, false, "Always", 9, kill, false),
        (other, false, "Always", 1, None, false),
        (other, false, "Never", 9, kill, true),
    ] {
        let spec = json!({"hostNetwork": host_network, "restartPolicy": policy, "containers": [{"name": "one"}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let sync_state = &SyncState { pod_cidr: pod_cidr.map(|pod_cidr| pod_cidr.parse().unwrap()), ..SyncState::default() };
        let (pod_containers, observed, now) = (&spec::all_containers(&pod), &running(&pod, &["one"]), Timestamp::from_second(age).unwrap());
        let planned = plan(Input { pod: &pod, pod_containers, observed, sync_state, now });
        assert_eq!(planned.actions.first().map(ToString::to_string).as_deref(), action, "{pod_cidr:?} {policy} {age}");
        assert_eq!(planned.termination.is_some(), is_failed);
    }
}

/// Stopping such a container succeeds and changes nothing, so a plan that waited for its exit would wait forever.
#[test]
fn a_container_that_never_started_does_not_block_termination() {
    let pod = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z"}, "spec": {"containers": [{"name": "one"}]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();
    let mut observed = after_a_reboot(&[("one", 0)]);
    observed.containers[0].state = State::Created;
    assert_eq!(actions(&pod, &observed, &having_stopped(&["0"])), ["stop sandbox"]);
    observed.sandboxes[0].ready = false;
    assert_eq!(actions(&pod, &observed, &having_stopped(&["0", "1"])), ["finish and delete"]);
}

/// The API server refuses it as well: "may not be transitioned to non-terminated state".
#[test]
fn a_completed_container_does_not_run_again_in_a_new_sandbox() {
    let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
    let by_rule = json!({"restartPolicy": "Never", "restartPolicyRules": rules});
    let own = |policy: &str| json!({"restartPolicy": policy});
    for (policy, container, code, again) in [
        ("OnFailure", json!({}), 0, false),
        ("OnFailure", json!({}), 1, true),
        ("OnFailure", own("Always"), 0, true),
        ("Always", json!({}), 0, true),
        ("Always", own("OnFailure"), 0, false),
        ("Always", own("Never"), 1, false),
        ("Always", by_rule.clone(), 1, false),
        ("Always", by_rule, 42, true),
    ] {
        let mut one: Value = container.clone();
        one["name"] = "one".into();
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "restartPolicy": policy,
            "containers": [one, {"name": "lasting", "restartPolicy": "Always"}],
            "ephemeralContainers": [{"name": "debug"}, {"name": "new"}],
        }}))
        .unwrap();
        let observed = after_a_reboot(&[("one", code), ("lasting", 255), ("debug", 255)]);
        let first = again.then_some("start one (1)");
        let expected: Vec<&str> = first.into_iter().chain(["start lasting (1)", "start new (0)"]).collect();
        assert_eq!(actions(&pod, &observed, &SyncState::default()), expected, "{policy} {container} {code}");
    }
}

#[test]
fn a_dead_sandbox_is_stopped_before_a_new_one_is_created() {
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
    let mut observed = running(&pod, &[]);
    observed.sandboxes[0].ready = false;
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["stop sandbox"]);
    assert_eq!(actions(&pod, &observed, &having_stopped(&["1"])), ["create sandbox 2"]);
}

#[test]
fn a_container_whose_post_start_hook_failed_is_killed() {
    let with_hook = json!({"name": "one", "lifecycle": {"postStart": {"sleep": {"seconds": 1}}}});
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [with_hook, {"name": "plain"}]}})).unwrap();
    let (observed, one) = (running(&pod, &["one", "plain"]), || ["id-one".to_owned()].into());
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["kill one within 30s"]);
    for sync_state in
        [SyncState { post_start_running: one(), ..SyncState::default() }, SyncState { post_start_done: one(), ..SyncState::default() }]
    {
        assert_eq!(actions(&pod, &observed, &sync_state), [""; 0]);
    }
}

#[test]
fn sidecars_stop_last_in_reverse_order_within_the_remaining_grace_period() {
    let mut sidecars = ["proxy", "logs"].map(|name| json!({"name": name, "restartPolicy": "Always"}));
    sidecars[0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 1}}});
    let pod = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30},
        "spec": {"initContainers": sidecars, "containers": [{"name": "main"}]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();
    for (alive, spent, expected) in [
        (&["proxy", "logs", "main"][..], 0, &["kill main within 30s", "run preStop of proxy"][..]),
        (&["proxy", "logs"], 20, &["kill logs within 10s", "run preStop of proxy"]),
        (&["proxy"], 20, &["kill proxy within 10s"]),
        (&["proxy", "logs", "main"], 30, &["kill main within 30s", "kill proxy within 2s", "kill logs within 2s"]),
    ] {
        let sync_state = SyncState { terminating_since: Timestamp::from_second(-spent).ok(), ..SyncState::default() };
        assert_eq!(actions(&pod, &running(&pod, alive), &sync_state), expected);
    }
}

/// A wake time in the past would make the worker spin.
#[test]
fn the_active_deadline_does_not_apply_to_a_completed_pod() {
    let spec = json!({"activeDeadlineSeconds": 5, "restartPolicy": "Never", "containers": [{"name": "one"}]});
    let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
    let sync_state = &SyncState { start_time: Some(Time(Timestamp::UNIX_EPOCH)), ..SyncState::default() };
    let after = |seconds, names: &[&str]| {
        let (now, observed) = (Timestamp::from_second(seconds).unwrap(), running(&pod, names));
        let planned = plan(Input { pod: &pod, pod_containers: &spec::all_containers(&pod), observed: &observed, sync_state, now });
        (planned.wake.map(Timestamp::as_second), planned.termination.is_some())
    };
    assert_eq!([after(4, &["one"]), after(6, &["one"]), after(6, &[])], [(Some(5), false), (None, true), (None, false)]);
}

#[test]
fn the_restart_backoff_applies_across_sandboxes() {
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
    let (observed, mut sync_state) = (after_a_reboot(&[("one", 137)]), having_stopped(&["0"]));
    assert_eq!(actions(&pod, &observed, &sync_state), ["start one (1)"]);
    sync_state.restart_backoff.insert("one".into(), BackoffEntry::next(None, Timestamp::UNIX_EPOCH));
    assert!(actions(&pod, &observed, &sync_state).is_empty());
}

#[test]
fn the_last_attempt_is_the_latest_though_the_clock_went_back() {
    let mut observed = after_a_reboot(&[("one", 1), ("one", 1)]);
    (observed.containers[0].created, observed.containers[1].attempt) = (Timestamp::MAX, 1);
    observed.sort();
    assert_eq!(observed.latest("one").map(|instance| instance.attempt), Some(1));
}

#[test]
fn a_killed_container_that_exits_with_zero_has_not_succeeded() {
    let pod: Pod = serde_json::from_value(json!({"spec": {"restartPolicy": "OnFailure", "containers": [{"name": "one"}]}})).unwrap();
    let (observed, sync_state) = (running(&pod, &[]), SyncState { killed: ["id-one".to_owned()].into(), ..SyncState::default() });
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["stop sandbox"]);
    assert_eq!(actions(&pod, &observed, &sync_state), ["start one (1)"]);
    let input = Input {
        pod: &pod,
        pod_containers: &spec::all_containers(&pod),
        observed: &observed,
        sync_state: &sync_state,
        now: Timestamp::UNIX_EPOCH,
    };
    assert_eq!(plan(input).waiting.len(), 1, "it would be reported as completed");
}

#[test]
fn a_container_in_an_unknown_state_is_stopped_before_its_restart() {
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
    let mut observed = running(&pod, &[]);
    observed.containers[0].state = State::Unknown;
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["kill one within 2s"]);
}

#[test]
fn a_container_starts_after_the_post_start_hook_of_the_previous_one() {
    let with_hook = json!({"name": "one", "lifecycle": {"postStart": {"sleep": {"seconds": 1}}}});
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [with_hook, {"name": "plain"}]}})).unwrap();
    let (mut observed, one) = (running(&pod, &["one"]), || ["id-one".to_owned()].into());
    observed.containers.truncate(1);
    assert_eq!(actions(&pod, &observed, &SyncState { post_start_running: one(), ..SyncState::default() }), [""; 0]);
    assert_eq!(actions(&pod, &observed, &SyncState { post_start_done: one(), ..SyncState::default() }), ["start plain (0)"]);
    observed.containers.clear();
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["start one (0)"]);
}

#[test]
fn a_pod_missing_from_a_list_gets_its_grace_period() {
    let pod = json!({"spec": {"terminationGracePeriodSeconds": 300, "containers": [{"name": "one"}]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();
    assert_eq!(
        actions(&pod, &running(&pod, &["one"]), &SyncState { removed_from_api: true, ..SyncState::default() }),
        ["kill one within 5m0s"]
    );
}

#[test]
fn a_sidecar_that_is_stopped_at_the_end_does_not_restart_all_containers() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [0]}}]);
    let sidecar = json!({"name": "proxy", "restartPolicy": "Always", "restartPolicyRules": rules});
    let pod = json!({"spec": {"restartPolicy": "Never", "initContainers": [sidecar], "containers": [{"name": "main"}]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();
    assert_eq!(actions(&pod, &running(&pod, &["main"]), &SyncState::default()), ["kill main within 2s"]);
    assert_eq!(actions(&pod, &running(&pod, &[]), &SyncState::default()), ["start over"]);
    assert_eq!(actions(&pod, &running(&pod, &[]), &SyncState { completed: true, ..SyncState::default() }), ["stop sandbox"]);
}

#[test]
fn an_ephemeral_container_does_not_wait_for_init_containers() {
    let spec = json!({"initContainers": [{"name": "init"}], "containers": [{"name": "main"}], "ephemeralContainers": [{"name": "debug"}]});
    let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
    let mut observed = running(&pod, &["init"]);
    observed.containers.truncate(1);
    assert_eq!(actions(&pod, &observed, &SyncState::default()), ["start debug (0)"]);
}

#[test]
fn an_eviction_only_shortens_the_grace_period() {
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
    for (longest, expected) in [(None, "kill one within 30s"), (Some(60), "kill one within 30s"), (Some(0), "kill one within 0s")] {
        let termination = Termination { max_grace_period: longest.map(Duration::from_secs), ..Termination::new("Evicted", "") };
        assert_eq!(
            actions(&pod, &running(&pod, &["one"]), &SyncState { termination: Some(termination), ..SyncState::default() }),
            [expected]
        );
    }
}
