use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::framework::{TieBreak, select_node};
use crate::testing::{default_profile, delta, info, node, pod, with};

/// Two nodes with 4 CPUs, and pods given by name, node, priority and CPUs. Each pod has its name as the label `app`.
fn cluster(pods: &[(&str, &str, i32, &str)]) -> Cache {
    let mut cluster = Cache::default();
    ["w1", "w2"].into_iter().for_each(|name| cluster.set_node(delta(node(name)).object));
    for (name, node, priority, cpu) in pods {
        cluster.set_pod(info(with(pod(name, *priority, cpu), "/metadata/labels", json!({"app": name}))), node);
    }
    cluster
}

fn outcome(incoming: &Value, cluster: &Cache) -> Result<(String, Vec<String>), String> {
    let incoming = info(incoming.clone());
    let error = select_node(default_profile(), &incoming, cluster, TieBreak::default(), None).unwrap_err();
    match DefaultPreemption::default().post_filter(default_profile(), &incoming, cluster, &error).unwrap() {
        PostFilterResult::Preempt(candidates) => {
            let found = Preemption::cheapest(candidates).unwrap();
            Ok((found.node, found.victims.iter().map(|victim| victim.key.name.clone()).collect()))
        }
        PostFilterResult::Wait(reason) | PostFilterResult::Unschedulable(reason) => Err(reason),
        other @ PostFilterResult::Release { .. } => panic!("{other:?}"),
    }
}

fn protect(cluster: &mut Cache, apps: &[&str], status: &Value) {
    let selector = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]});
    cluster
        .budgets
        .apply(&delta(json!({"metadata": {"name": "pdb", "namespace": "default"}, "spec": {"selector": selector}, "status": status})));
}

#[test]
fn a_budget_moves_preemption_to_other_pods_and_nodes() {
    let mut full = cluster(&[("a", "w1", 2, "2"), ("b", "w1", 1, "2"), ("c", "w2", 5, "2"), ("d", "w2", 4, "2")]);
    let (none, one) = (json!({"disruptionsAllowed": 0}), json!({"disruptionsAllowed": 1}));
    let evicted = json!({"disruptionsAllowed": 0, "disruptedPods": {"b": "2026-01-01T00:00:00Z"}});
    for (apps, status, cpu, node, victims) in [
        (&["b"][..], &none, "2", "w1", &["a"][..]),
        (&["b"], &one, "2", "w1", &["b"]),
        (&["b"], &evicted, "2", "w1", &["b"]),
        (&["a", "b"], &none, "2", "w2", &["d"]),
        (&["a", "b"], &one, "4", "w2", &["c", "d"]),
        // As upstream, a budget is violated when there is no other way.
        (&["a", "b", "c", "d"], &none, "2", "w1", &["b"]),
    ] {
        protect(&mut full, apps, status);
        let expected = (node.to_owned(), victims.iter().map(ToString::to_string).collect());
        assert_eq!(outcome(&pod("p", 10, cpu), &full), Ok(expected), "{apps:?} {status}");
    }
}

#[test]
fn some_pods_are_not_eligible() {
    let full = cluster(&[("a", "w1", 1, "4"), ("b", "w2", 1, "4")]);
    assert!(outcome(&with(pod("p", 5, "1"), "/spec/preemptionPolicy", json!("Never")), &full).unwrap_err().contains("not eligible"));
}

#[test]
fn the_fewest_and_lowest_priority_pods_are_preempted() {
    let full = cluster(&[("a", "w1", 5, "2"), ("b", "w1", 1, "2"), ("c", "w2", 5, "2"), ("d", "w2", 4, "2")]);
    assert_eq!(outcome(&pod("p", 10, "2"), &full), Ok(("w1".into(), vec!["b".into()])));
}

#[test]
fn pods_of_equal_priority_are_not_preempted() {
    let full = cluster(&[("a", "w1", 5, "4"), ("b", "w2", 5, "4")]);
    assert_eq!(
        outcome(&pod("p", 5, "2"), &full),
        Err("preemption: 0/2 nodes are available: 2 No preemption victims found for incoming pod.".into())
    );
}

#[test]
fn a_pod_that_fits_no_empty_node_does_not_preempt() {
    let full = cluster(&[("a", "w1", 1, "4"), ("b", "w2", 1, "4")]);
    assert_eq!(
        outcome(&pod("p", 5, "64"), &full),
        Err("preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.".into())
    );
}

#[test]
fn the_message_says_why_removing_all_victims_is_not_enough() {
    let full = cluster(&[("a", "w1", 1, "1"), ("b", "w1", 9, "3"), ("c", "w2", 9, "4")]);
    assert_eq!(
        outcome(&pod("p", 5, "2"), &full),
        Err("preemption: 0/2 nodes are available: 1 Insufficient cpu, 1 No preemption victims found for incoming pod.".into())
    );
}

/// Priority, CPUs, app, the kind of constraint, the app that it selects, and its topology key.
type PodParams = (i32, u8, u8, u8, u8, &'static str);

fn pod_params() -> impl Strategy<Value = PodParams> {
    (0..4, 0..3_u8, 0..2_u8, 0..6_u8, 0..2_u8, prop::sample::select(&["zone", "host"][..]))
}

fn pod_from_params(name: &str, (priority, cpu, app, constraint, others, key): PodParams) -> Arc<PodInfo> {
    let mut pod = pod(name, priority, &cpu.to_string());
    pod["metadata"]["labels"] = json!({"app": app.to_string()});
    let mut term = json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": others.to_string()}}});
    match constraint {
        0 => pod["spec"]["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}),
        1 => pod["spec"]["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}),
        2 | 3 => {
            (term["maxSkew"], term["whenUnsatisfiable"]) = (json!(1), json!("DoNotSchedule"));
            pod["spec"]["topologySpreadConstraints"] = json!([term]);
        }
        _ => {}
    }
    info(pod)
}

/// The victims that are found by really removing pods, and running PreFilter again after each.
fn by_recounting(pod: &PodInfo, cluster: &Cache, info: &NodeInfo) -> Vec<String> {
    let fits = |cluster: &Cache| Filters::new(default_profile(), pod, cluster).unwrap().filter(cluster.node(info.name()).unwrap()).is_ok();
    let take = |cluster: &mut Cache, other: &PodInfo| assert!(cluster.remove_pod(&other.key).is_some());
    let (mut cluster, mut victims) = (cluster.clone(), Vec::new());
    let mut lower: Vec<_> = info.pods.iter().filter(|other| other.priority < pod.priority).collect();
    lower.sort_by_key(|other| Reverse(other.priority));
    lower.iter().for_each(|other| take(&mut cluster, other));
    if !fits(&cluster) {
        return victims;
    }
    for other in lower {
        cluster.set_pod(other.clone(), info.name());
        if !fits(&cluster) {
            take(&mut cluster, other);
            victims.push(other.key.name.clone());
        }
    }
    victims
}

proptest! {
    #[test]
    fn incremental_counts_find_the_same_victims_as_recounting(incoming in pod_params(), existing in vec((0..4_u8, pod_params()), 0..14)) {
        let mut cluster = Cache::default();
        for n in 0..4 {
            let labels = json!({"host": n.to_string(), "zone": (n / 2).to_string()});
            let node = json!({"metadata": {"name": n.to_string(), "labels": labels}, "status": {"allocatable": {"cpu": "4", "pods": "9"}}});
            cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        }
        for (n, (node, params)) in existing.into_iter().enumerate() {
            cluster.set_pod(pod_from_params(&n.to_string(), params), &node.to_string());
        }
        let pod = pod_from_params("incoming", incoming);
        let mut filters = Filters::new(default_profile(), &pod, &cluster).unwrap();
        let mut budgets = Budgets { cache: &cluster, by_namespace: HashMap::new() };
        for info in cluster.nodes() {
            let found = select_victims(&pod, &mut filters, info, &mut budgets).unwrap_or_default();
            prop_assert_eq!(found.iter().map(|victim| victim.pod.key.name.as_str()).collect::<Vec<_>>(), by_recounting(&pod, &cluster, info));
        }
    }
}
