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
    annotate(pod(name, phase), INDEX, index)
}

/// The same pod, with more in its status.
fn with_status(mut pod: Pod, more: Value) -> Pod {
    let mut status = serde_json::to_value(&pod.status).unwrap();
    status.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    pod.status = serde_json::from_value(status).unwrap();
    pod
}

/// A Job and its pods. Whatever a plan asks for is done at once, but for new pods.
struct World {
    job: Job,
    pods: Vec<Pod>,
    streak: Streak,
    events: Vec<(EventKind, String, String)>,
}

impl World {
    fn new(mut spec: Value, pods: impl IntoIterator<Item = Pod>) -> Self {
        if spec["template"].is_null() {
            spec["template"] = json!({"spec": {"containers": [], "restartPolicy": "Never"}});
        }
        let job = serde_json::from_value(json!({"metadata": {"name": "j", "namespace": "default"}, "spec": spec})).unwrap();
        let mut world = Self { job, pods: Vec::new(), streak: Streak::default(), events: Vec::new() };
        pods.into_iter().for_each(|pod| world.add(pod));
        world
    }

    fn add(&mut self, mut pod: Pod) {
        pod.metadata.finalizers = Some(vec![FINALIZER.into()]);
        self.pods.push(pod);
    }

    fn look(&mut self, settled: bool, now: i64) -> Plan {
        let owned: Vec<Arc<Pod>> = self.pods.iter().cloned().map(Arc::new).collect();
        plan(&self.job, &owned, &mut self.streak, settled, at(now))
    }

    fn round(&mut self, now: i64) -> Plan {
        let plan = self.look(true, now);
        self.store(&plan.status);
        self.events.extend(plan.events.iter().cloned());
        let uids = |list: &[Arc<Pod>]| list.iter().map(|pod| pods::uid(pod).to_owned()).collect::<BTreeSet<_>>();
        let (released, deleted) = (uids(&plan.release), uids(&plan.delete));
        self.pods.iter_mut().filter(|pod| released.contains(pods::uid(pod))).for_each(|pod| pod.metadata.finalizers = None);
        self.pods.retain(|pod| !deleted.contains(pods::uid(pod)));
        plan
    }

    /// As the API server does, which is particular about what is told of a Job.
    fn store(&mut self, status: &JobStatus) {
        let before = serde_json::to_value(&self.job).unwrap();
        self.job.status = Some(status.clone());
        let after = serde_json::to_value(&self.job).unwrap();
        let refusals = validate_update("batch", "Job", &after, &before, Some("status"));
        assert!(refusals.is_empty(), "{refusals:#?}\n{after:#}");
    }

    /// Rounds until nothing changes any more; the plan of the last.
    fn settle(&mut self, now: i64) -> Plan {
        let mut last = || {
            let before = self.job.status.clone();
            let plan = self.round(now);
            (self.job.status == before && plan.release.is_empty()).then_some(plan)
        };
        (0..10).find_map(|_| last()).expect("an end")
    }

    /// The reason of a condition that holds.
    fn why(&self, kind: &str) -> Option<&str> {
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
fn as_many_pods_as_fit_are_started() {
    for (spec, expected) in [
        (json!({"completions": 5, "parallelism": 2}), 2),
        (json!({"completions": 1, "parallelism": 9}), 1),
        (json!({"parallelism": 3}), 3),
        (json!({"completions": 5, "parallelism": 2, "suspend": true}), 0),
    ] {
        let mut world = World::new(spec.clone(), []);
        assert!(world.look(false, 0).create.is_empty(), "some may be there that are not seen yet");
        assert_eq!(world.round(0).create.len(), expected, "{spec}");
        world.job.metadata.deletion_timestamp = Some(Time(at(0)));
        assert!(world.round(0).create.is_empty());
    }
}

#[test]
fn each_ended_pod_counts_once() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}), [pod("a", "Succeeded"), pod("b", "Running")]);
    let first = world.round(10);
    assert_eq!(first.status.succeeded, None, "noted, not counted");
    assert_eq!(first.status.uncounted_terminated_pods.unwrap().succeeded.unwrap(), ["uid-a"]);
    assert_eq!(names(&first.release), ["a"]);
    assert_eq!(world.settle(10).status.succeeded, Some(1));
    world.pods[1].status.as_mut().unwrap().phase = Some("Succeeded".into());
    let done = world.settle(20).status;
    assert_eq!((done.succeeded, done.active, done.terminating), (Some(2), None, Some(0)));
    assert_eq!(done.uncounted_terminated_pods, Some(UncountedTerminatedPods::default()));
    assert_eq!(done.completion_time, Some(Time(at(20))));
    assert_eq!(world.events, [(EventKind::Normal, "Completed".to_owned(), "Job completed".to_owned())]);
}

#[test]
fn many_ended_pods_are_counted_bit_by_bit() {
    let ended = (0..1200).map(|number| pod(&number.to_string(), "Succeeded"));
    let mut world = World::new(json!({"completions": 1200}), ended);
    assert_eq!(world.round(10).release.len(), NOTED_PODS);
    assert_eq!(world.settle(10).status.succeeded, Some(1200));
    assert!(world.why("Complete").is_some());
}

#[test]
fn pods_are_let_go_before_they_are_deleted() {
    let pods = (0..1000).map(|number| pod(&number.to_string(), if number < 500 { "Succeeded" } else { "Running" }));
    let mut world = World::new(json!({"completions": 2000, "parallelism": 1000, "suspend": true}), pods);
    let plan = world.round(10);
    assert_eq!(names(&plan.release), names(&plan.delete));
    let status = world.settle(10).status;
    assert_eq!((status.succeeded, status.failed), (Some(500), None));
}

#[test]
fn a_goal_that_was_reached_stays_reached() {
    let mut world = World::new(json!({"completions": 1, "backoffLimit": 0}), [pod("a", "Succeeded")]);
    world.round(10);
    assert_eq!((world.why("SuccessCriteriaMet"), world.why("Complete")), (Some("CompletionsReached"), None));
    world.add(pod("b", "Failed"));
    assert_eq!(world.settle(20).status.failed, Some(1));
    assert_eq!((world.why("Complete"), world.why("FailureTarget")), (Some("CompletionsReached"), None));
}

#[test]
fn too_many_failures_end_the_job_and_stop_the_rest() {
    let spec = json!({"completions": 3, "parallelism": 2, "backoffLimit": 0});
    let mut world = World::new(spec, [pod("a", "Failed"), pod("b", "Running")]);
    assert!(world.look(false, 10).delete.is_empty());
    assert_eq!(names(&world.round(10).delete), ["b"]);
    assert_eq!((world.why("FailureTarget"), world.why("Failed")), (Some("BackoffLimitExceeded"), None));
    assert_eq!(world.settle(10).status.failed, Some(2));
    assert_eq!(world.why("Failed"), Some("BackoffLimitExceeded"));
    let why = "Job has reached the specified backoff limit".to_owned();
    assert_eq!(world.events, [(EventKind::Warning, "BackoffLimitExceeded".to_owned(), why)]);
}

#[test]
fn what_has_ended_stays_as_it_is() {
    let mut world = World::new(json!({"completions": 1}), [pod("a", "Succeeded")]);
    let done = world.settle(10).status;
    world.add(pod("b", "Failed"));
    world.add(pod("c", "Running"));
    let plan = world.round(20);
    assert_eq!((plan.status, names(&plan.release)), (done, vec!["b", "c"]));
    assert!(plan.delete.is_empty() && plan.create.is_empty() && plan.look_again.is_none());
}

#[test]
fn a_failed_pod_is_replaced_after_a_pause() {
    let mut world = World::new(json!({"completions": 1}), [pod("a", "Failed")]);
    let soon = world.settle(3);
    assert!(soon.create.is_empty());
    assert_eq!(soon.look_again, Some(Duration::from_secs(7)));
    assert_eq!(world.settle(10).create.len(), 1);
}

#[test]
fn a_pod_on_its_way_out_has_failed_or_keeps_its_place() {
    for (policy, failed, made) in [("TerminatingOrFailed", Some(1), 1), ("Failed", None, 0)] {
        let spec = json!({"completions": 1, "podReplacementPolicy": policy});
        let mut world = World::new(spec, [deleting(pod("a", "Running"))]);
        let plan = world.settle(100);
        assert_eq!((plan.status.failed, plan.status.terminating, plan.create.len()), (failed, Some(1), made), "{policy}");
        world.pods[0].status.as_mut().unwrap().phase = Some("Failed".into());
        let plan = world.settle(100);
        assert_eq!((plan.status.failed, plan.status.terminating, plan.create.len()), (Some(1), Some(0), 1), "{policy}");
    }
}

#[test]
fn the_deadline_ends_the_job() {
    let mut world = World::new(json!({"completions": 1, "activeDeadlineSeconds": 30}), [pod("a", "Running")]);
    assert_eq!(world.settle(100).look_again, Some(Duration::from_secs(30)));
    assert_eq!(world.settle(130).look_again, None);
    assert_eq!(world.why("Failed"), Some("DeadlineExceeded"));
}

#[test]
fn suspending_stops_and_resuming_starts_again() {
    let mut world = World::new(json!({"completions": 1, "backoffLimit": 0}), [pod("a", "Running")]);
    assert_eq!(world.settle(5).status.start_time, Some(Time(at(5))));
    world.job.spec.as_mut().unwrap().suspend = Some(true);
    assert_eq!(names(&world.round(10).delete), ["a"]);
    let status = world.settle(10).status;
    assert_eq!((status.start_time, status.failed), (None, None), "a pod that was stopped has not failed");
    assert_eq!(world.why("Suspended"), Some("JobSuspended"));
    world.job.spec.as_mut().unwrap().suspend = Some(false);
    let plan = world.round(50);
    assert_eq!((plan.create.len(), plan.status.start_time), (1, Some(Time(at(50)))));
    let resumed = condition(world.job.status.as_ref().unwrap(), "Suspended").unwrap();
    assert_eq!((resumed.status.as_str(), resumed.reason.as_deref()), ("False", Some("JobResumed")));
    let events: Vec<&str> = world.events.iter().map(|(_, reason, _)| reason.as_str()).collect();
    assert_eq!(events, ["Suspended", "Resumed"]);
}

#[test]
fn a_suspended_job_may_end_by_a_pod_that_was_on_its_way_out() {
    let spec = json!({"completions": 1, "podReplacementPolicy": "Failed", "suspend": true});
    let mut world = World::new(spec, [deleting(pod("a", "Running"))]);
    assert_eq!(world.settle(10).status.start_time, None);
    world.pods[0].status.as_mut().unwrap().phase = Some("Succeeded".into());
    assert_eq!(world.settle(20).status.start_time, Some(Time(at(20))));
    assert_eq!(world.why("Complete"), Some("CompletionsReached"));
}

#[test]
fn indexes_that_are_done_are_not_done_again() {
    let spec = json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed"});
    let mut world = World::new(spec, [indexed("a", "Succeeded", 1), indexed("b", "Running", 2)]);
    let plan = world.settle(10);
    assert_eq!(started(&plan), [0, 3]);
    assert_eq!((plan.status.completed_indexes.as_deref(), plan.status.succeeded), (Some("1"), Some(1)));
    assert_eq!(plan.status.uncounted_terminated_pods, Some(UncountedTerminatedPods::default()));
}

#[test]
fn a_job_that_was_made_smaller_forgets_indexes() {
    let mut world = World::new(json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed"}), []);
    world.job.status = Some(JobStatus { completed_indexes: Some("0,2,5-9".into()), succeeded: Some(7), ..JobStatus::default() });
    let plan = world.round(10);
    assert_eq!((plan.status.completed_indexes.as_deref(), plan.status.succeeded), (Some("0,2"), Some(2)));
    assert_eq!(started(&plan), [1]);
}

#[test]
fn surplus_pods_go_and_have_not_failed() {
    let by_index = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed"});
    let pods = [indexed("a", "Running", 0), indexed("b", "Pending", 0), indexed("c", "Running", 1), indexed("d", "Running", 7)];
    let few = json!({"completions": 9, "parallelism": 1});
    let others = [pod("a", "Running"), ready(pod("b", "Running"), 5), pod("c", "Pending")];
    for (spec, pods, surplus) in [(by_index, Vec::from(pods), ["b", "d"]), (few, Vec::from(others), ["a", "c"])] {
        let mut world = World::new(spec.clone(), pods);
        assert_eq!(names(&world.round(10).delete), surplus, "{spec}");
        assert_eq!(world.settle(10).status.failed, None);
    }
}

#[test]
fn an_index_is_tried_as_often_as_the_job_says() {
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1});
    let again = |pod: Pod| annotate(pod, FAILURES, 1);
    let pods = [indexed("a", "Failed", 0), again(indexed("b", "Failed", 1)), indexed("c", "Succeeded", 2)];
    let mut world = World::new(spec, pods);
    let first = world.round(4);
    assert_eq!((first.create.len(), first.look_again), (0, Some(Duration::from_secs(6))));
    assert_eq!(names(&first.release), ["b", "c"], "a is kept until another pod has taken its place");
    let second = world.round(10);
    assert_eq!(second.create, [Start { index: Some(0), failures: Some((1, 0)) }]);
    assert_eq!((second.status.failed_indexes.as_deref(), second.status.failed), (Some("1"), Some(1)));
    world.add(again(indexed("d", "Running", 0)));
    assert_eq!(world.round(10).status.uncounted_terminated_pods.unwrap().failed.unwrap(), ["uid-a"]);
    world.pods[3].status.as_mut().unwrap().phase = Some("Failed".into());
    let last = world.settle(20).status;
    assert_eq!((last.failed_indexes.as_deref(), last.failed), (Some("0,1"), Some(3)));
    assert_eq!(world.why("Failed"), Some("FailedIndexes"));
}

#[test]
fn ignored_failures_are_replaced_and_not_counted() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]);
    let spec = json!({"completions": 1, "backoffLimit": 0, "podReplacementPolicy": "Failed", "podFailurePolicy": {"rules": rules}});
    let disrupted = json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let mut world = World::new(spec, [with_status(pod("a", "Failed"), disrupted)]);
    let plan = world.settle(100);
    assert_eq!((plan.create.len(), plan.status.failed), (1, None));
}

#[test]
fn jobs_say_why_they_end() {
    let by_index = |key: &str, value: Value| json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed", (key): value});
    let in_place = |limit: i32| {
        let template = json!({"spec": {"containers": [], "restartPolicy": "OnFailure"}});
        json!({"completions": 1, "backoffLimit": limit, "template": template})
    };
    let enough = by_index("successPolicy", json!({"rules": [{"succeededCount": 1}]}));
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
        (enough, vec![succeeded.clone(), running], "Complete", "SuccessPolicy", None),
        (once, vec![failed.clone(), succeeded], "Failed", "FailedIndexes", Some(1)),
        (strict, vec![failed], "Failed", "MaxFailedIndexesExceeded", Some(1)),
        (json!({"completions": 2, "podFailurePolicy": on_code}), vec![exited], "Failed", "PodFailurePolicy", Some(1)),
        (in_place(0), vec![restarted.clone()], "Failed", "BackoffLimitExceeded", Some(1)),
        (in_place(2), vec![restarted.clone()], "Failed", "BackoffLimitExceeded", Some(1)),
    ] {
        let mut world = World::new(spec.clone(), pods);
        assert_eq!(world.settle(100).status.failed, failures, "{spec}");
        assert_eq!(world.why(end), Some(reason), "{spec}");
    }
    let mut world = World::new(in_place(3), [restarted]);
    world.settle(100);
    assert_eq!(world.why("Failed"), None);
}
