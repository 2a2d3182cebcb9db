//! The requests and answers of `k8s.io/kube-scheduler/extender/v1`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde_json::{Map, Value, json};
use tracing::warn;

use super::Extender;
use crate::cache::PodInfo;
use crate::framework::{MAX_SCORE, Preemption, Rejection, Verdicts};

/// The highest score that an extender gives a node.
const MAX_EXTENDER_SCORE: i64 = 10;

impl Extender {
    /// Returns the nodes that the extender rejects.
    pub(super) async fn filter(&self, pod: &PodInfo, nodes: &[Arc<Node>]) -> Result<Verdicts, String> {
        let verb = &self.file.filter_verb;
        let answer = self.call(verb, &self.node_request(pod, nodes)).await?;
        let accepted: HashSet<&str> = match field(&answer, "NodeNames").as_array().filter(|_| self.file.node_cache_capable) {
            Some(names) => names.iter().filter_map(Value::as_str).collect(),
            None => items(field(field(&answer, "Nodes"), "items")).iter().filter_map(|node| node["metadata"]["name"].as_str()).collect(),
        };
        let names: HashSet<String> = nodes.iter().map(|node| node.name_any()).collect();
        if let Some(unknown) = accepted.iter().find(|name| !names.contains(**name)) {
            return Err(self.failed(verb, &format!("it accepted the node {unknown:?}, which it was not asked about")));
        }
        let rejection = |name: &str| {
            let reason = |list: &str| field(&answer, list)[name].as_str().map(str::to_owned);
            let given = reason("FailedAndUnresolvableNodes").map(Rejection::unresolvable);
            given
                .or_else(|| reason("FailedNodes").map(Rejection::unschedulable))
                .unwrap_or_else(|| Rejection::unresolvable("node(s) were rejected by an extender"))
        };
        Ok(names.iter().filter(|name| !accepted.contains(name.as_str())).map(|name| (name.clone(), Err(rejection(name)))).collect())
    }

    /// Returns weighted scores by node. As upstream, a failure only means that there are none.
    pub(super) async fn prioritize(&self, pod: &PodInfo, nodes: &[Arc<Node>]) -> HashMap<String, i64> {
        let answer = self.call(&self.file.prioritize_verb, &self.node_request(pod, nodes)).await;
        let answer = answer.inspect_err(|error| warn!(pod = %pod.key, %error, "scoring without an extender")).unwrap_or_default();
        let weight = i64::from(self.file.weight) * MAX_SCORE / MAX_EXTENDER_SCORE;
        let score = |host: &Value| Some((field(host, "Host").as_str()?.to_owned(), field(host, "Score").as_i64()?.saturating_mul(weight)));
        items(&answer).iter().filter_map(score).collect()
    }

    /// Returns the candidates that are left, with the victims that the extender wants. It may choose them from `pods`.
    pub(super) async fn preempt(&self, pod: &PodInfo, candidates: &[Preemption], pods: &PodsByNode) -> Result<Vec<Preemption>, String> {
        let verb = &self.file.preempt_verb;
        let answer = self.call(verb, &self.victim_request(pod, candidates)).await?;
        let read = |(node, answer): (&String, &Value)| {
            let find = |victim: &Value| {
                let uid = field(victim, "UID").as_str().unwrap_or_default();
                let found = pods.get(node).and_then(|pods| pods.iter().find(|pod| pod.uid() == uid));
                found.cloned().ok_or_else(|| self.failed(verb, &format!("its victim {uid:?} is not on a candidate node {node:?}")))
            };
            let victims = items(field(answer, "Pods")).iter().map(find).collect::<Result<Vec<_>, _>>()?;
            let violations = field(answer, "NumPDBViolations").as_u64().and_then(|count| count.try_into().ok()).unwrap_or(0);
            let has_victims = !victims.is_empty();
            has_victims.ok_or_else(|| self.failed(verb, &format!("it chose no victim on the node {node:?}")))?;
            Ok(Preemption { node: node.clone(), victims, violations })
        };
        field(&answer, "NodeNameToMetaVictims").as_object().into_iter().flatten().map(read).collect()
    }

    pub(super) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), String> {
        let request = json!({"PodName": pod.key.name, "PodNamespace": pod.key.namespace, "PodUID": pod.uid(), "Node": node});
        self.call(&self.file.bind_verb, &request).await.map(drop)
    }

    fn node_request(&self, pod: &PodInfo, nodes: &[Arc<Node>]) -> Value {
        if self.file.node_cache_capable {
            json!({"Pod": pod.pod, "Nodes": null, "NodeNames": nodes.iter().map(|node| node.name_any()).collect::<Vec<_>>()})
        } else {
            json!({"Pod": pod.pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
        }
    }

    fn victim_request(&self, pod: &PodInfo, candidates: &[Preemption]) -> Value {
        let by_uid = self.file.node_cache_capable;
        let entry = |candidate: &Preemption| {
            let pods: Vec<Value> =
                candidate.victims.iter().map(|pod| if by_uid { json!({"UID": pod.uid()}) } else { json!(pod.pod) }).collect();
            (candidate.node.clone(), json!({"Pods": pods, "NumPDBViolations": candidate.violations}))
        };
        let victims: Map<String, Value> = candidates.iter().map(entry).collect();
        let (full, meta) = if by_uid { (None, Some(victims)) } else { (Some(victims), None) };
        json!({"Pod": pod.pod, "NodeNameToVictims": full, "NodeNameToMetaVictims": meta})
    }

    async fn call(&self, verb: &str, request: &Value) -> Result<Value, String> {
        let answer = self.endpoint.post(verb, request).await.map_err(|error| self.failed(verb, &error))?;
        match field(&answer, "Error").as_str() {
            None | Some("") => Ok(answer),
            Some(error) => Err(self.failed(verb, error)),
        }
    }

    fn failed(&self, verb: &str, why: &str) -> String {
        format!("the extender {} failed: {why}", self.endpoint.url(verb))
    }
}

/// The pods on each candidate node of a preemption.
pub(crate) type PodsByNode = HashMap<String, Vec<Arc<PodInfo>>>;

/// Go reads keys in any case, and extenders rely on that: older versions of the protocol had `nodenames` and `failedNodes`.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}
