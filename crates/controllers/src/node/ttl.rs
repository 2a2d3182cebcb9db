//! The TTL controller: tells upstream's kubelets for how long they may cache Secrets and ConfigMaps. The time grows with the cluster.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::{Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";
/// The TTL in seconds, with the smallest and the largest cluster that keeps it. The ranges overlap, so that one node that comes and goes
/// does not have all others rewritten.
const STEPS: [(u32, usize, usize); 5] = [(0, 0, 100), (15, 90, 500), (30, 450, 1000), (60, 900, 2000), (300, 1800, usize::MAX)];

struct Controller {
    nodes: Informer<Node>,
    /// The index into [`STEPS`], from the first sync on.
    step: Mutex<Option<usize>>,
    objects: Objects,
}

/// Runs the controller until shutdown. After a change of the TTL, a node gets the new one with its next update.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "ttlcontroller");
    let this = Controller { nodes: builder.watches(), step: Mutex::default(), objects: context.objects() };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

fn next_step(mut step: usize, nodes: usize) -> usize {
    while nodes > STEPS[step].2 {
        step += 1;
    }
    while nodes < STEPS[step].1 {
        step -= 1;
    }
    step
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let ttl = self.ttl_seconds().to_string();
        if self.nodes.get(&key).is_some_and(|node| node.annotations().get(ANNOTATION) != Some(&ttl)) {
            self.objects.merge::<Node>(None, &key.name, json!({"metadata": {"annotations": {ANNOTATION: ttl}}})).await?;
        }
        Ok(Next::Done)
    }

    fn ttl_seconds(&self) -> u32 {
        let mut step = self.step.lock();
        let current = step.unwrap_or_else(|| self.step_in_use());
        STEPS[*step.insert(next_step(current, self.nodes.len()))].0
    }

    /// The highest step that a node has. A new leader continues from it, so that it does not rewrite all nodes where two ranges overlap.
    fn step_in_use(&self) -> usize {
        let step_of = |node: &Arc<Node>| {
            let seconds: u32 = node.annotations().get(ANNOTATION)?.parse().ok()?;
            STEPS.iter().position(|step| step.0 == seconds)
        };
        self.nodes.all().iter().filter_map(step_of).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_follows_the_size_of_the_cluster_with_hysteresis() {
        let mut step = 0;
        for (nodes, seconds) in [(100, 0), (101, 15), (90, 15), (89, 0), (5000, 300), (1800, 300), (950, 60), (0, 0)] {
            step = next_step(step, nodes);
            assert_eq!(STEPS[step].0, seconds, "{nodes} nodes");
        }
    }
}
