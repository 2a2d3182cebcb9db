//! Room for an important pod: which less important ones would have to go, and on which node that costs least.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;

use crate::cluster::{Cluster, NodeInfo};
use crate::filter::Filters;
use crate::place::NoFit;
use crate::pod_info::PodInfo;

/// At most so many nodes are looked at closely, or a tenth of all if that is more.
const CANDIDATE_NODES: usize = 100;

/// Who has to go, from where.
#[derive(Clone, Debug)]
pub(crate) struct Preemption {
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<PodInfo>>,
}

/// Whether less important pods are on their way out of the node that `pod` is nominated for, and their going can still help it.
pub(crate) fn awaits_room(pod: &PodInfo, cluster: &Cluster, no_fit: &NoFit) -> bool {
    let is_leaving = |other: &Arc<PodInfo>| other.priority < pod.priority && other.pod.metadata.deletion_timestamp.is_some();
    cluster.nodes().any(|info| pod.nominated() == Some(info.name()) && no_fit.pods_could_yield(info) && info.pods.iter().any(is_leaving))
}

/// The cheapest way to make room for `pod` after `no_fit`, or why there is none, in upstream's words.
pub(crate) fn preempt(pod: &PodInfo, cluster: &Cluster, no_fit: &NoFit) -> Result<Preemption, String> {
    if pod.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never") {
        return Err("preemption: not eligible due to preemptionPolicy=Never.".to_owned());
    }
    let nodes: Vec<&Arc<NodeInfo>> = cluster.nodes().collect();
    let mut why: BTreeMap<&str, usize> = BTreeMap::new();
    let mut best: Option<(Cost, Preemption)> = None;
    // Making the filters may take a pass over all pods, and mostly there is nobody less important to try them on.
    let (mut looked_at, mut filters) = (0, None);
    for info in &nodes {
        if !no_fit.pods_could_yield(info) {
            *why.entry("Preemption is not helpful for scheduling").or_insert(0) += 1;
            continue;
        }
        if looked_at >= CANDIDATE_NODES.max(nodes.len() / 10) {
            break;
        }
        let has_lower = info.pods.iter().any(|other| other.priority < pod.priority);
        let found = has_lower.then(|| victims(pod, filters.get_or_insert_with(|| Filters::new(pod, cluster)), info));
        let Some(victims) = found.flatten() else {
            *why.entry("No preemption victims found for incoming pod").or_insert(0) += 1;
            continue;
        };
        looked_at += 1;
        let cost = cost(&victims);
        if best.as_ref().is_none_or(|(least, _)| cost < *least) {
            best = Some((cost, Preemption { node: info.name().to_owned(), victims }));
        }
    }
    best.map(|(_, preemption)| preemption).ok_or_else(|| {
        let parts: Vec<String> = why.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        format!("preemption: 0/{} nodes are available: {}.", nodes.len(), parts.join(", "))
    })
}

fn started(pod: &PodInfo) -> Timestamp {
    let status = pod.pod.status.as_ref();
    status.and_then(|status| status.start_time.as_ref()).map_or(Timestamp::MAX, |time| time.0)
}

/// The fewest pods of lower priority whose going makes room on a node. The pod's `filters` are in the end what they were.
fn victims<'a>(pod: &PodInfo, filters: &mut Filters<'a>, info: &'a NodeInfo) -> Option<Vec<Arc<PodInfo>>> {
    let node = info.node.as_deref()?;
    let mut victims: Vec<Arc<PodInfo>> = info.pods.iter().filter(|other| other.priority < pod.priority).cloned().collect();
    let mut imagined = info.keeping(|other| other.priority >= pod.priority);
    victims.iter().for_each(|other| filters.count(other, node, -1));
    let helps = filters.check(&imagined).is_ok();
    if helps {
        // The more important and the longer there, the sooner a pod is spared.
        victims.sort_by_key(|other| (Reverse(other.priority), started(other)));
        victims.retain(|other| {
            imagined.add(other.clone());
            filters.count(other, node, 1);
            let is_in_the_way = filters.check(&imagined).is_err();
            if is_in_the_way {
                imagined.remove(other);
                filters.count(other, node, -1);
            }
            is_in_the_way
        });
    }
    victims.iter().for_each(|other| filters.count(other, node, 1));
    (helps && !victims.is_empty()).then_some(victims)
}

/// Lower is better: the most important victim, their importance together, their number, and how long the most important
/// of them has run.
type Cost = (i32, i64, usize, Reverse<Timestamp>);

fn cost(victims: &[Arc<PodInfo>]) -> Cost {
    let highest = victims.iter().map(|victim| victim.priority).max().unwrap_or(i32::MIN);
    // Shifted so that more victims never look cheaper than fewer.
    let sum = victims.iter().map(|victim| i64::from(victim.priority) + i64::from(i32::MAX) + 1).sum();
    let earliest = victims.iter().filter(|victim| victim.priority == highest).map(|victim| started(victim)).min();
    (highest, sum, victims.len(), Reverse(earliest.unwrap_or(Timestamp::MAX)))
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::place::{Chance, place};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use serde_json::json;

    pub(crate) fn pod(name: &str, priority: i32, cpu: &str) -> PodInfo {
        let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"priority": priority,
            "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}});
        PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()))
    }

    pub(crate) fn cluster(pods: &[(&str, &str, i32, &str)]) -> Cluster {
        let mut cluster = Cluster::default();
        for name in ["w1", "w2"] {
            let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}}});
            cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        }
        for (name, node, priority, cpu) in pods {
            cluster.place(Arc::new(pod(name, *priority, cpu)), node);
        }
        cluster
    }

    fn outcome(incoming: &PodInfo, cluster: &Cluster) -> Result<(String, Vec<String>), String> {
        let no_fit = place(incoming, cluster, None, Chance::default()).unwrap_err();
        let preemption = preempt(incoming, cluster, &no_fit)?;
        Ok((preemption.node, preemption.victims.iter().map(|victim| victim.name().to_owned()).collect()))
    }

    #[test]
    fn the_least_important_pods_go_and_no_more_than_needed() {
        let full = cluster(&[("a", "w1", 5, "2"), ("b", "w1", 1, "2"), ("c", "w2", 5, "2"), ("d", "w2", 4, "2")]);
        assert_eq!(outcome(&pod("p", 10, "2"), &full), Ok(("w1".into(), vec!["b".into()])));
    }

    #[test]
    fn equals_are_left_alone() {
        let full = cluster(&[("a", "w1", 5, "4"), ("b", "w2", 5, "4")]);
        assert_eq!(
            outcome(&pod("p", 5, "2"), &full),
            Err("preemption: 0/2 nodes are available: 2 No preemption victims found for incoming pod.".into())
        );
    }

    #[test]
    fn what_can_never_fit_takes_nobody_with_it() {
        let full = cluster(&[("a", "w1", 1, "4"), ("b", "w2", 1, "4")]);
        assert_eq!(
            outcome(&pod("p", 5, "64"), &full),
            Err("preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.".into())
        );
    }

    /// Priority, processors, app, and what it wants of which app in which domains.
    type Sort = (i32, u8, u8, u8, u8, &'static str);

    fn sorts() -> impl Strategy<Value = Sort> {
        (0..4, 0..3_u8, 0..2_u8, 0..6_u8, 0..2_u8, prop::sample::select(&["zone", "host"][..]))
    }

    fn of_sort(name: &str, (priority, cpu, app, wish, others, key): Sort) -> Arc<PodInfo> {
        let mut pod = serde_json::to_value(pod(name, priority, &cpu.to_string()).pod.as_ref()).unwrap();
        pod["metadata"]["labels"] = json!({"app": app.to_string()});
        let mut term = json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": others.to_string()}}});
        match wish {
            0 => pod["spec"]["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}),
            1 => pod["spec"]["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}),
            2 | 3 => {
                (term["maxSkew"], term["whenUnsatisfiable"]) = (json!(1), json!("DoNotSchedule"));
                pod["spec"]["topologySpreadConstraints"] = json!([term]);
            }
            _ => {}
        }
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    /// Victims as they are found by really taking pods away, and by looking at the whole cluster after each.
    fn by_trying(pod: &PodInfo, cluster: &Cluster, info: &NodeInfo) -> Vec<String> {
        let fits =
            |cluster: &Cluster| Filters::new(pod, cluster).check(cluster.nodes().find(|it| it.name() == info.name()).unwrap()).is_ok();
        let take = |cluster: &mut Cluster, other: &PodInfo| assert!(cluster.remove_pod(&tricorn_client::Key::of(other.pod.as_ref())));
        let (mut cluster, mut victims) = (cluster.clone(), Vec::new());
        let mut lower: Vec<_> = info.pods.iter().filter(|other| other.priority < pod.priority).collect();
        lower.sort_by_key(|other| Reverse(other.priority));
        lower.iter().for_each(|other| take(&mut cluster, other));
        if !fits(&cluster) {
            return victims;
        }
        for other in lower {
            cluster.place(other.clone(), info.name());
            if !fits(&cluster) {
                take(&mut cluster, other);
                victims.push(other.name().to_owned());
            }
        }
        victims
    }

    proptest! {
        #[test]
        fn one_look_at_the_cluster_finds_the_victims_that_trying_does(incoming in sorts(), there in vec((0..4_u8, sorts()), 0..14)) {
            let mut cluster = Cluster::default();
            for n in 0..4 {
                let labels = json!({"host": n.to_string(), "zone": (n / 2).to_string()});
                let node = json!({"metadata": {"name": n.to_string(), "labels": labels}, "status": {"allocatable": {"cpu": "4", "pods": "9"}}});
                cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
            }
            for (n, (node, sort)) in there.into_iter().enumerate() {
                cluster.place(of_sort(&n.to_string(), sort), &node.to_string());
            }
            let pod = of_sort("incoming", incoming);
            let mut filters = Filters::new(&pod, &cluster);
            for info in cluster.nodes() {
                let found = victims(&pod, &mut filters, info).unwrap_or_default();
                prop_assert_eq!(found.iter().map(|victim| victim.name()).collect::<Vec<_>>(), by_trying(&pod, &cluster, info));
            }
        }
    }
}
