#![allow(clippy::unwrap_used, clippy::expect_used)]
use super::*;
use crate::framework::pods::build::{deleting, pod, ready};
use k8s_openapi::api::batch::v1::UncountedTerminatedPods;
use serde_json::{Value, json};
use tricorn_schema::kinds::validate_update;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

fn annotate(mut pod: Pod, key: &str, number: i32) -> Pod {
    pod.metadata.annotations.get_or_insert_default().insert(key.to_owned(), number.to_string());
    pod
}

fn indexed(name: &str, phase: &str, index: i32) -> Pod {
    annotate(pod(name, phase), COMPLETION_INDEX, index)
}

/// The pod with the fields of `more` added to its status.
fn with_status(mut pod: Pod, more: Value) -> Pod {
    let mut status = serde_json::to_value(&pod.status).unwrap();
    status.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    pod.status = serde_json::from_value(status).unwrap();
    pod
}

/// A Job and its pods. A sync applies the plan at once, except that it creates no pods.
struct Fixture {
    job: Job,
    pods: Vec<Pod>,
    backoff_record: BackoffRecord,
    events: Vec<(EventKind, String, String)>,
}

impl Fixture {
    fn new(mut spec: Value, pods: impl IntoIterator<Item = Pod>) -> Self {
        if spec["template"].is_null() {
            spec["template"] = json!({"spec": {"containers": [], "restartPolicy": "Never"}});
        }
        let job = serde_json::from_value(json!({"metadata": {"name": "j", "namespace": "default"}, "spec": spec})).unwrap();
        let mut fixture = Self { job, pods: Vec::new(), backoff_record: BackoffRecord::default(), events: Vec::new() };
        pods.into_iter().for_each(|pod| fixture.add(pod));
        fixture
    }

    fn add(&mut self, mut pod: Pod) {
        pod.metadata.finalizers = Some(vec![TRACKING_FINALIZER.into()]);
        self.pods.push(pod);
    }

    fn plan_only(&mut self, expectations_satisfied: bool, now: i64) -> Plan {
        let owned: Vec<Arc<Pod>> = self.pods.iter().cloned().map(Arc::new).collect();
        plan(&self.job, &owned, &mut self.backoff_record, expectations_satisfied, at(now))
    }

    fn sync(&mut self, now: i64) -> Plan {
        let plan = self.plan_only(true, now);
        self.store(&plan.status);
        self.events.extend(plan.events.iter().cloned());
        let uids = |list: &[Arc<Pod>]| list.iter().map(|pod| pods::uid(pod).to_owned()).collect::<BTreeSet<_>>();
        let (released, deleted) = (uids(&plan.remove_finalizers), uids(&plan.delete));
        self.pods.iter_mut().filter(|pod| released.contains(pods::uid(pod))).for_each(|pod| pod.metadata.finalizers = None);
        self.pods.retain(|pod| !deleted.contains(pods::uid(pod)));
        plan
    }

    /// Stores the status after validating it as the API server would.
    fn store(&mut self, status: &JobStatus) {
        let before = serde_json::to_value(&self.job).unwrap();
        self.job.status = Some(status.clone());
        let after = serde_json::to_value(&self.job).unwrap();
        let errors = validate_update("batch", "Job", &after, &before, Some("status"));
        assert!(errors.is_empty(), "{errors:#?}\n{after:#}");
    }

    /// Syncs until nothing changes, and returns the last plan.
    fn sync_until_stable(&mut self, now: i64) -> Plan {
        let mut last = || {
            let before = self.job.status.clone();
            let plan = self.sync(now);
            (self.job.status == before && plan.remove_finalizers.is_empty()).then_some(plan)
        };
        (0..10).find_map(|_| last()).expect("the Job stops changing")
    }

    /// The reason of a condition whose status is True.
    fn condition_reason(&self, kind: &str) -> Option<&str> {
        condition(self.job.status.as_ref()?, kind).filter(|condition| condition.status == "True")?.reason.as_deref()
    }
}

fn names(list: &[Arc<Pod>]) -> Vec<&str> {
    let mut names: Vec<&str> = list.iter().map(|pod| pods::name(pod)).collect();
    names.sort_unstable();
    names
}

fn started(plan: &Plan) -> Vec<i32> {
    plan.create.iter().filter_map(|start| start.index).collect()
}

#[test]
fn pods_are_created_up_to_parallelism_and_completions() {
    for (spec, expected) in [
        (json!({"completions": 5, "parallelism": 2}), 2),
        (json!({"completions": 1, "parallelism": 9}), 1),
        (json!({"parallelism": 3}), 3),
        (json!({"completions": 5, "parallelism": 2, "suspend": true}), 0),
    ] {
        let mut fixture = Fixture::new(spec.clone(), []);
        assert!(fixture.plan_only(false, 0).create.is_empty(), "the cache may lack pods");
        assert_eq!(fixture.sync(0).create.len(), expected, "{spec}");
        fixture.job.metadata.deletion_timestamp = Some(Time(at(0)));
        assert!(fixture.sync(0).create.is_empty());
    }
}

#[test]
fn each_finished_pod_counts_once() {
    let mut fixture = Fixture::new(json!({"completions": 2, "parallelism": 2}), [pod("a", "Succeeded"), pod("b", "Running")]);
    let first = fixture.sync(10);
    assert_eq!(first.status.succeeded, None, "the pod is in uncountedTerminatedPods first");
    assert_eq!(first.status.uncounted_terminated_pods.unwrap().succeeded.unwrap(), ["uid-a"]);
    assert_eq!(names(&first.remove_finalizers), ["a"]);
    assert_eq!(fixture.sync_until_stable(10).status.succeeded, Some(1));
    fixture.pods[1].status.as_mut().unwrap().phase = Some("Succeeded".into());
    let done = fixture.sync_until_stable(20).status;
    assert_eq!((done.succeeded, done.active, done.terminating), (Some(2), None, Some(0)));
    assert_eq!(done.uncounted_terminated_pods, Some(UncountedTerminatedPods::default()));
    assert_eq!(done.completion_time, Some(Time(at(20))));
    assert_eq!(fixture.events, [(EventKind::Normal, "Completed".to_owned(), "Job completed".to_owned())]);
}

#[test]
fn many_finished_pods_are_counted_in_batches() {
    let ended = (0..1200).map(|number| pod(&number.to_string(), "Succeeded"));
    let mut fixture = Fixture::new(json!({"completions": 1200}), ended);
    assert_eq!(fixture.sync(10).remove_finalizers.len(), MAX_UNCOUNTED_PODS);
    assert_eq!(fixture.sync_until_stable(10).status.succeeded, Some(1200));
    assert!(fixture.condition_reason("Complete").is_some());
}

#[test]
fn pods_lose_their_finalizer_before_they_are_deleted() {
    let pods = (0..1000).map(|number| pod(&number.to_string(), if number < 500 { "Succeeded" } else { "Running" }));
    let mut fixture = Fixture::new(json!({"completions": 2000, "parallelism": 1000, "suspend": true}), pods);
    let plan = fixture.sync(10);
    assert_eq!(names(&plan.remove_finalizers), names(&plan.delete));
    let status = fixture.sync_until_stable(10).status;
    assert_eq!((status.succeeded, status.failed), (Some(500), None));
}

#[test]
fn success_criteria_met_is_final() {
    let mut fixture = Fixture::new(json!({"completions": 1, "backoffLimit": 0}), [pod("a", "Succeeded")]);
    fixture.sync(10);
    assert_eq!((fixture.condition_reason("SuccessCriteriaMet"), fixture.condition_reason("Complete")), (Some("CompletionsReached"), None));
    fixture.add(pod("b", "Failed"));
    assert_eq!(fixture.sync_until_stable(20).status.failed, Some(1));
    assert_eq!((fixture.condition_reason("Complete"), fixture.condition_reason("FailureTarget")), (Some("CompletionsReached"), None));
}

#[test]
fn exceeding_the_backoff_limit_fails_the_job_and_deletes_its_pods() {
    let spec = json!({"completions": 3, "parallelism": 2, "backoffLimit": 0});
    let mut fixture = Fixture::new(spec, [pod("a", "Failed"), pod("b", "Running")]);
    assert!(fixture.plan_only(false, 10).delete.is_empty());
    assert_eq!(names(&fixture.sync(10).delete), ["b"]);
    assert_eq!((fixture.condition_reason("FailureTarget"), fixture.condition_reason("Failed")), (Some("BackoffLimitExceeded"), None));
    assert_eq!(fixture.sync_until_stable(10).status.failed, Some(2));
    assert_eq!(fixture.condition_reason("Failed"), Some("BackoffLimitExceeded"));
    let why = "Job has reached the specified backoff limit".to_owned();
    assert_eq!(fixture.events, [(EventKind::Warning, "BackoffLimitExceeded".to_owned(), why)]);
}

#[test]
fn the_status_of_a_finished_job_is_final() {
    let mut fixture = Fixture::new(json!({"completions": 1}), [pod("a", "Succeeded")]);
    let done = fixture.sync_until_stable(10).status;
    fixture.add(pod("b", "Failed"));
    fixture.add(pod("c", "Running"));
    let plan = fixture.sync(20);
    assert_eq!((plan.status, names(&plan.remove_finalizers)), (done, vec!["b", "c"]));
    assert!(plan.delete.is_empty() && plan.create.is_empty() && plan.requeue_after.is_none());
}

#[test]
fn a_failed_pod_is_replaced_after_a_backoff() {
    let mut fixture = Fixture::new(json!({"completions": 1}), [pod("a", "Failed")]);
    let soon = fixture.sync_until_stable(3);
    assert!(soon.create.is_empty());
    assert_eq!(soon.requeue_after, Some(Duration::from_secs(7)));
    assert_eq!(fixture.sync_until_stable(10).create.len(), 1);
}

#[test]
fn the_replacement_policy_decides_whether_a_terminating_pod_has_failed() {
    for (policy, failed, created) in [("TerminatingOrFailed", Some(1), 1), ("Failed", None, 0)] {
        let spec = json!({"completions": 1, "podReplacementPolicy": policy});
        let mut fixture = Fixture::new(spec, [deleting(pod("a", "Running"))]);
        let plan = fixture.sync_until_stable(100);
        assert_eq!((plan.status.failed, plan.status.terminating, plan.create.len()), (failed, Some(1), created), "{policy}");
        fixture.pods[0].status.as_mut().unwrap().phase = Some("Failed".into());
        let plan = fixture.sync_until_stable(100);
        assert_eq!((plan.status.failed, plan.status.terminating, plan.create.len()), (Some(1), Some(0), 1), "{policy}");
    }
}

#[test]
fn the_active_deadline_fails_the_job() {
    let mut fixture = Fixture::new(json!({"completions": 1, "activeDeadlineSeconds": 30}), [pod("a", "Running")]);
    assert_eq!(fixture.sync_until_stable(100).requeue_after, Some(Duration::from_secs(30)));
    assert_eq!(fixture.sync_until_stable(130).requeue_after, None);
    assert_eq!(fixture.condition_reason("Failed"), Some("DeadlineExceeded"));
}

#[test]
fn suspending_deletes_pods_and_resuming_resets_the_start_time() {
    let mut fixture = Fixture::new(json!({"completions": 1, "backoffLimit": 0}), [pod("a", "Running")]);
    assert_eq!(fixture.sync_until_stable(5).status.start_time, Some(Time(at(5))));
    fixture.job.spec.as_mut().unwrap().suspend = Some(true);
    assert_eq!(names(&fixture.sync(10).delete), ["a"]);
    let status = fixture.sync_until_stable(10).status;
    assert_eq!((status.start_time, status.failed), (None, None), "a pod that was stopped has not failed");
    assert_eq!(fixture.condition_reason("Suspended"), Some("JobSuspended"));
    fixture.job.spec.as_mut().unwrap().suspend = Some(false);
    let plan = fixture.sync(50);
    assert_eq!((plan.create.len(), plan.status.start_time), (1, Some(Time(at(50)))));
    let resumed = condition(fixture.job.status.as_ref().unwrap(), "Suspended").unwrap();
    assert_eq!((resumed.status.as_str(), resumed.reason.as_deref()), ("False", Some("JobResumed")));
    let events: Vec<&str> = fixture.events.iter().map(|(_, reason, _)| reason.as_str()).collect();
    assert_eq!(events, ["Suspended", "Resumed"]);
}

#[test]
fn a_terminating_pod_can_complete_a_suspended_job() {
    let spec = json!({"completions": 1, "podReplacementPolicy": "Failed", "suspend": true});
    let mut fixture = Fixture::new(spec, [deleting(pod("a", "Running"))]);
    assert_eq!(fixture.sync_until_stable(10).status.start_time, None);
    fixture.pods[0].status.as_mut().unwrap().phase = Some("Succeeded".into());
    assert_eq!(fixture.sync_until_stable(20).status.start_time, Some(Time(at(20))));
    assert_eq!(fixture.condition_reason("Complete"), Some("CompletionsReached"));
}

#[test]
fn completed_and_running_indexes_get_no_new_pod() {
    let spec = json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed"});
    let mut fixture = Fixture::new(spec, [indexed("a", "Succeeded", 1), indexed("b", "Running", 2)]);
    let plan = fixture.sync_until_stable(10);
    assert_eq!(started(&plan), [0, 3]);
    assert_eq!((plan.status.completed_indexes.as_deref(), plan.status.succeeded), (Some("1"), Some(1)));
    assert_eq!(plan.status.uncounted_terminated_pods, Some(UncountedTerminatedPods::default()));
}

#[test]
fn reducing_completions_drops_the_higher_indexes() {
    let mut fixture = Fixture::new(json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed"}), []);
    fixture.job.status = Some(JobStatus { completed_indexes: Some("0,2,5-9".into()), succeeded: Some(7), ..JobStatus::default() });
    let plan = fixture.sync(10);
    assert_eq!((plan.status.completed_indexes.as_deref(), plan.status.succeeded), (Some("0,2"), Some(2)));
    assert_eq!(started(&plan), [1]);
}

#[test]
fn surplus_pods_are_deleted_and_do_not_count_as_failed() {
    let by_index = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed"});
    let pods = [indexed("a", "Running", 0), indexed("b", "Pending", 0), indexed("c", "Running", 1), indexed("d", "Running", 7)];
    let few = json!({"completions": 9, "parallelism": 1});
    let others = [pod("a", "Running"), ready(pod("b", "Running"), 5), pod("c", "Pending")];
    for (spec, pods, surplus) in [(by_index, Vec::from(pods), ["b", "d"]), (few, Vec::from(others), ["a", "c"])] {
        let mut fixture = Fixture::new(spec.clone(), pods);
        assert_eq!(names(&fixture.sync(10).delete), surplus, "{spec}");
        assert_eq!(fixture.sync_until_stable(10).status.failed, None);
    }
}

#[test]
fn an_index_is_retried_up_to_the_backoff_limit_per_index() {
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1});
    let again = |pod: Pod| annotate(pod, INDEX_FAILURE_COUNT, 1);
    let pods = [indexed("a", "Failed", 0), again(indexed("b", "Failed", 1)), indexed("c", "Succeeded", 2)];
    let mut fixture = Fixture::new(spec, pods);
    let first = fixture.sync(4);
    assert_eq!((first.create.len(), first.requeue_after), (0, Some(Duration::from_secs(6))));
    assert_eq!(names(&first.remove_finalizers), ["b", "c"], "a keeps its finalizer until its replacement exists");
    let second = fixture.sync(10);
    assert_eq!(second.create, [NewPod { index: Some(0), failures: Some((1, 0)) }]);
    assert_eq!((second.status.failed_indexes.as_deref(), second.status.failed), (Some("1"), Some(1)));
    fixture.add(again(indexed("d", "Running", 0)));
    assert_eq!(fixture.sync(10).status.uncounted_terminated_pods.unwrap().failed.unwrap(), ["uid-a"]);
    fixture.pods[3].status.as_mut().unwrap().phase = Some("Failed".into());
    let last = fixture.sync_until_stable(20).status;
    assert_eq!((last.failed_indexes.as_deref(), last.failed), (Some("0,1"), Some(3)));
    assert_eq!(fixture.condition_reason("Failed"), Some("FailedIndexes"));
}

#[test]
fn ignored_failures_are_replaced_and_not_counted() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]);
    let spec = json!({"completions": 1, "backoffLimit": 0, "podReplacementPolicy": "Failed", "podFailurePolicy": {"rules": rules}});
    let disrupted = json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let mut fixture = Fixture::new(spec, [with_status(pod("a", "Failed"), disrupted)]);
    let plan = fixture.sync_until_stable(100);
    assert_eq!((plan.create.len(), plan.status.failed), (1, None));
}

#[test]
fn terminal_conditions_have_upstreams_reasons() {
    let by_index = |key: &str, value: Value| json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed", (key): value});
    let restart_on_failure = |limit: i32| {
        let template = json!({"spec": {"containers": [], "restartPolicy": "OnFailure"}});
        json!({"completions": 1, "backoffLimit": limit, "template": template})
    };
    let with_success_policy = by_index("successPolicy", json!({"rules": [{"succeededCount": 1}]}));
    let once = by_index("backoffLimitPerIndex", json!(0));
    let mut strict = once.clone();
    strict["maxFailedIndexes"] = json!(0);
    let on_code = json!({"rules": [{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}]});
    let exited = json!({"containerStatuses": [{"name": "c", "state": {"terminated": {"exitCode": 42}}}]});
    let exited = with_status(pod("a", "Failed"), exited);
    let counts = json!([{"name": "c", "restartCount": 1}]);
    let restarted = with_status(pod("a", "Running"), json!({"initContainerStatuses": counts, "containerStatuses": counts}));
    let (failed, succeeded, running) = (indexed("a", "Failed", 0), indexed("b", "Succeeded", 1), indexed("c", "Running", 0));
    for (spec, pods, end, reason, failures) in [
        (json!({"parallelism": 2}), vec![pod("a", "Succeeded"), pod("b", "Failed")], "Complete", "CompletionsReached", Some(1)),
        (with_success_policy, vec![succeeded.clone(), running], "Complete", "SuccessPolicy", None),
        (once, vec![failed.clone(), succeeded], "Failed", "FailedIndexes", Some(1)),
        (strict, vec![failed], "Failed", "MaxFailedIndexesExceeded", Some(1)),
        (json!({"completions": 2, "podFailurePolicy": on_code}), vec![exited], "Failed", "PodFailurePolicy", Some(1)),
        (restart_on_failure(0), vec![restarted.clone()], "Failed", "BackoffLimitExceeded", Some(1)),
        (restart_on_failure(2), vec![restarted.clone()], "Failed", "BackoffLimitExceeded", Some(1)),
    ] {
        let mut fixture = Fixture::new(spec.clone(), pods);
        assert_eq!(fixture.sync_until_stable(100).status.failed, failures, "{spec}");
        assert_eq!(fixture.condition_reason(end), Some(reason), "{spec}");
    }
    let mut fixture = Fixture::new(restart_on_failure(3), [restarted]);
    fixture.sync_until_stable(100);
    assert_eq!(fixture.condition_reason("Failed"), None);
}
