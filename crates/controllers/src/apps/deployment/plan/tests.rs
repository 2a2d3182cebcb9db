#![allow(clippy::unwrap_used, clippy::expect_used)]
use super::*;
use k8s_openapi::api::apps::v1::{DeploymentSpec, DeploymentStrategy, ReplicaSetStatus, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

fn deployment(replicas: i32, surge: i32, unavailable: i32) -> Deployment {
    let mut deployment = Deployment::default();
    deployment.metadata.name = Some("web".into());
    deployment.metadata.namespace = Some("default".into());
    deployment.metadata.uid = Some("uid-web".into());
    deployment.metadata.generation = Some(1);
    let rolling =
        RollingUpdateDeployment { max_surge: Some(IntOrString::Int(surge)), max_unavailable: Some(IntOrString::Int(unavailable)) };
    let mut spec = DeploymentSpec {
        replicas: Some(replicas),
        strategy: Some(DeploymentStrategy { type_: Some("RollingUpdate".into()), rolling_update: Some(rolling) }),
        revision_history_limit: Some(2),
        progress_deadline_seconds: Some(600),
        ..Default::default()
    };
    spec.selector.match_labels = Some([("app".to_owned(), "web".to_owned())].into());
    spec.template.metadata.get_or_insert_with(Default::default).labels = Some([("app".to_owned(), "web".to_owned())].into());
    deployment.spec = spec;
    deployment
}

fn with_image(mut deployment: Deployment, image: &str) -> Deployment {
    let spec = &mut deployment.spec;
    spec.template.metadata.get_or_insert_with(Default::default).annotations = Some([("image".to_owned(), image.to_owned())].into());
    deployment
}

/// The ReplicaSet that `deployment` would create, with the given size, available replicas and creation time.
fn replica_set_of(deployment: &Deployment, revision: i64, size: i32, available: i32, created: i64) -> Arc<ReplicaSet> {
    let sets = ReplicaSets::default();
    let planner = Planner { stored: deployment, deployment, sets: &sets, now: at(0) };
    let mut set = planner.new_set(revision);
    set.metadata.uid = set.metadata.name.clone();
    set.metadata.creation_timestamp = Some(Time(at(created)));
    set.metadata.generation = Some(1);
    set.spec.replicas = Some(size);
    set.status = Some(ReplicaSetStatus {
        replicas: size,
        available_replicas: Some(available),
        ready_replicas: Some(available),
        observed_generation: Some(1),
        ..Default::default()
    });
    Arc::new(set)
}

/// Describes each action except status updates.
fn describe(actions: &[Action]) -> Vec<String> {
    let describe_one = |action: &Action| match action {
        Action::Create(set) => Some(format!("create {}", size(set))),
        Action::Scale { set, to, .. } => Some(format!("scale r{} {}->{to}", revisions::revision(set), size(set))),
        Action::UpdateNewSet { set, .. } => Some(format!("update r{}", revisions::revision(set))),
        Action::SetRevision(revision) => Some(format!("revision {revision}")),
        Action::Delete(set) => Some(format!("delete r{}", revisions::revision(set))),
        Action::UpdateStatus(_) => None,
    };
    actions.iter().filter_map(describe_one).collect()
}

fn status_of(actions: &[Action]) -> DeploymentStatus {
    let found = actions.iter().find_map(|action| match action {
        Action::UpdateStatus(status) => Some(status.as_ref().clone()),
        _ => None,
    });
    found.expect("a status step")
}

fn with_revision(mut deployment: Deployment, revision: &str) -> Deployment {
    deployment.metadata.annotations = Some([(REVISION.to_owned(), revision.to_owned())].into());
    deployment
}

#[test]
fn the_first_replica_set_is_created_at_full_size() {
    let deployment = deployment(3, 1, 0);
    let actions = plan(&deployment, &ReplicaSets::default(), &[], at(10));
    assert_eq!(describe(&actions), ["create 3", "revision 1"]);
    let Action::Create(set) = &actions[0] else { panic!("{actions:?}") };
    let hash = set.metadata.labels.as_ref().unwrap()[POD_TEMPLATE_HASH].clone();
    assert_eq!(set.metadata.name.as_deref(), Some(format!("web-{hash}").as_str()));
    assert_eq!(set.spec.selector.match_labels.as_ref().unwrap()[POD_TEMPLATE_HASH], hash);
    assert_eq!(set.metadata.annotations.as_ref().unwrap()[MAX_REPLICAS], "4");
    let status = status_of(&actions);
    let progressing = get(status.conditions.as_deref().unwrap(), PROGRESSING).unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("NewReplicaSetCreated"));
}

/// Rolls out a new template, playing the ReplicaSet controller between syncs.
#[test]
fn a_rolling_update_respects_max_surge_and_max_unavailable() {
    for (replicas, surge, unavailable) in [(3, 1, 0), (3, 0, 1), (10, 3, 2), (1, 1, 0), (4, 4, 4)] {
        let old = deployment(replicas, surge, unavailable);
        let new = with_revision(with_image(old.clone(), "v2"), "1");
        let mut sets = vec![replica_set_of(&old, 1, replicas, replicas, 1)];
        let mut deployment = new;
        for round in 0..100 {
            let sorted = ReplicaSets::of(&deployment, sets.clone());
            let actions = plan(&deployment, &sorted, &[], at(round));
            for action in actions {
                match action {
                    Action::Create(set) => {
                        let mut set = *set;
                        set.metadata.uid = set.metadata.name.clone();
                        set.metadata.creation_timestamp = Some(Time(at(100)));
                        sets.push(Arc::new(set));
                    }
                    Action::Scale { set, to, annotations } => {
                        let target = sets.iter_mut().find(|s| s.metadata.name == set.metadata.name).unwrap();
                        let target = Arc::make_mut(target);
                        target.spec.replicas = Some(to);
                        target.metadata.annotations = Some(annotations);
                    }
                    Action::UpdateStatus(status) => deployment.status = Some(*status),
                    Action::SetRevision(revision) => deployment = with_revision(deployment, &revision),
                    Action::UpdateNewSet { .. } | Action::Delete(_) => {}
                }
            }
            let pods: i32 = sets.iter().map(|set| size(set)).sum();
            assert!(pods <= replicas + surge, "too many pods: {pods}");
            let still_available: i32 = sets.iter().map(|set| size(set).min(available(set))).sum();
            assert!(still_available >= replicas - unavailable, "too few available: {still_available} in round {round}");
            // All desired pods become available, and surplus pods are deleted.
            for set in &mut sets {
                let set = Arc::make_mut(set);
                let size = set.spec.replicas;
                let status = set.status.get_or_insert_with(Default::default);
                status.replicas = size.unwrap();
                status.available_replicas = size;
                status.ready_replicas = size;
            }
        }
        let last = ReplicaSets::of(&deployment, sets);
        assert_eq!((size(last.new.as_ref().unwrap()), total(&last.old)), (replicas, 0));
        let status = deployment.status.unwrap();
        assert_eq!((status.updated_replicas, status.available_replicas), (Some(replicas), Some(replicas)));
        let progressing = get(status.conditions.as_deref().unwrap(), PROGRESSING).unwrap().clone();
        assert_eq!(progressing.reason.as_deref(), Some("NewReplicaSetAvailable"));
        assert_eq!(deployment.metadata.annotations.unwrap()[REVISION], "2");
    }
}

#[test]
fn unavailable_old_pods_are_scaled_down_first() {
    let old = deployment(3, 1, 1);
    let new = with_revision(with_image(old.clone(), "v2"), "2");
    let sets = ReplicaSets::of(&new, vec![replica_set_of(&old, 1, 3, 0, 1), replica_set_of(&new, 2, 1, 0, 2)]);
    let actions = plan(&new, &sets, &[], at(10));
    assert_eq!(describe(&actions), ["scale r1 3->2"]);
}

#[test]
fn a_rollback_reuses_the_old_replica_set_with_a_new_revision() {
    let old = deployment(2, 1, 0);
    let new = with_image(old.clone(), "v2");
    let back = with_revision(old.clone(), "2");
    let sets = ReplicaSets::of(&back, vec![replica_set_of(&old, 1, 0, 0, 1), replica_set_of(&new, 2, 2, 2, 2)]);
    let actions = plan(&back, &sets, &[], at(10));
    assert_eq!(describe(&actions), ["update r1", "revision 3"]);
    let Action::UpdateNewSet { annotations, .. } = &actions[0] else { panic!("{actions:?}") };
    assert_eq!(annotations[REVISION], "3");
    assert_eq!(annotations["deployment.kubernetes.io/revision-history"], "1");
}

#[test]
fn recreate_waits_for_the_last_old_pod() {
    let mut old = deployment(2, 0, 0);
    old.spec.strategy = Some(DeploymentStrategy { type_: Some("Recreate".into()), rolling_update: None });
    let new = with_revision(with_image(old.clone(), "v2"), "1");
    let sets = ReplicaSets::of(&new, vec![replica_set_of(&old, 1, 2, 2, 1)]);
    assert_eq!(describe(&plan(&new, &sets, &[], at(10))), ["scale r1 2->0"]);
    let sets = ReplicaSets::of(&new, vec![replica_set_of(&old, 1, 0, 0, 1)]);
    let mut leftover = crate::framework::pods::build::deleting(crate::framework::pods::build::pod("web-1", "Running"));
    leftover.metadata.owner_references = Some(vec![controller_reference(sets.old[0].as_ref())]);
    assert!(describe(&plan(&new, &sets, &[Arc::new(leftover)], at(10))).is_empty());
    assert_eq!(describe(&plan(&new, &sets, &[], at(10))), ["create 2", "revision 2"]);
}

#[test]
fn scaling_in_the_middle_of_a_rollout_keeps_the_proportions() {
    let old = deployment(10, 3, 2);
    let new = with_image(old.clone(), "v2");
    let mut bigger = with_revision(new.clone(), "2");
    bigger.spec.replicas = Some(20);
    let sets = ReplicaSets::of(&bigger, vec![replica_set_of(&old, 1, 8, 8, 1), replica_set_of(&new, 2, 5, 0, 2)]);
    let actions = plan(&bigger, &sets, &[], at(10));
    assert_eq!(describe(&actions), ["scale r1 8->14", "scale r2 5->9"]);
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let old = deployment(2, 1, 0);
    let mut paused = with_revision(with_image(old.clone(), "v2"), "1");
    paused.spec.paused = Some(true);
    paused.spec.replicas = Some(4);
    let sets = ReplicaSets::of(&paused, vec![replica_set_of(&old, 1, 2, 2, 1)]);
    let actions = plan(&paused, &sets, &[], at(10));
    assert_eq!(describe(&actions), ["scale r1 2->4"]);
    let status = status_of(&actions);
    let progressing = get(status.conditions.as_deref().unwrap(), PROGRESSING).unwrap();
    assert_eq!(progressing.reason.as_deref(), Some("DeploymentPaused"));
}

#[test]
fn a_stalled_rollout_exceeds_its_progress_deadline() {
    let old = deployment(2, 1, 0);
    let new = with_revision(with_image(old.clone(), "v2"), "2");
    let sets = ReplicaSets::of(&new, vec![replica_set_of(&old, 1, 2, 2, 1), replica_set_of(&new, 2, 1, 0, 2)]);
    let mut deployment = new;
    let first = plan(&deployment, &sets, &[], at(10));
    deployment.status = Some(status_of(&first));
    assert!(plan(&deployment, &sets, &[], at(600)).is_empty());
    let late = status_of(&plan(&deployment, &sets, &[], at(611)));
    let progressing = get(late.conditions.as_deref().unwrap(), PROGRESSING).unwrap();
    assert_eq!((progressing.status.as_deref(), progressing.reason.as_deref()), (Some("False"), Some("ProgressDeadlineExceeded")));
}

#[test]
fn history_is_kept_up_to_its_limit() {
    let current = with_revision(deployment(1, 1, 0), "5");
    let mut sets = vec![replica_set_of(&current, 5, 1, 1, 5)];
    for revision in 1..5 {
        let old = with_image(current.clone(), &format!("v{revision}"));
        sets.push(replica_set_of(&old, revision, 0, 0, revision));
    }
    let actions = plan(&current, &ReplicaSets::of(&current, sets), &[], at(10));
    assert_eq!(describe(&actions), ["delete r1", "delete r2"]);
}

#[test]
fn pods_that_have_been_scaled_away_do_not_count_as_available() {
    let old = deployment(10, 3, 0);
    let new = with_revision(with_image(old.clone(), "v2"), "2");
    let sets = ReplicaSets::of(&new, vec![replica_set_of(&old, 1, 9, 10, 1), replica_set_of(&new, 2, 4, 2, 2)]);
    assert_eq!(describe(&plan(&new, &sets, &[], at(10))), ["scale r1 9->8"]);
}

#[test]
fn a_huge_max_surge_does_not_overflow() {
    assert_eq!(describe(&plan(&deployment(3, i32::MAX, 0), &ReplicaSets::default(), &[], at(10))), ["create 3", "revision 1"]);
}
