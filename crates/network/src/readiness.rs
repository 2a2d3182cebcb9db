//! Whether the node's routes and rules are installed. The kubelet reports the answer in the Node's Ready condition.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;

/// The problems of the node's network, by component.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    problems: Arc<Mutex<BTreeMap<&'static str, Problem>>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Problem {
    Starting,
    Failed(String),
}

impl Readiness {
    /// Adds a component, such as "the pod network". It is starting until it first reports.
    pub fn component(&self, name: &'static str) -> ReadinessReporter {
        self.problems.lock().insert(name, Problem::Starting);
        ReadinessReporter { name, readiness: self.clone() }
    }

    /// Whether a component has failed, as opposed to not having finished its first sync.
    pub fn has_failed(&self) -> bool {
        self.problems.lock().values().any(|problem| *problem != Problem::Starting)
    }

    /// Why the network is not ready. `None` if it is.
    pub fn problem(&self) -> Option<String> {
        let describe = |(name, problem): (&&str, &Problem)| match problem {
            Problem::Starting => format!("{name} is starting"),
            Problem::Failed(cause) => format!("{name} failed: {cause}"),
        };
        let problems: Vec<String> = self.problems.lock().iter().map(describe).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// Reports the state of one component, and logs its changes.
#[derive(Clone, Debug)]
pub struct ReadinessReporter {
    name: &'static str,
    readiness: Readiness,
}

impl ReadinessReporter {
    /// The component has installed all that it should.
    pub fn ready(&self) {
        let before = self.readiness.problems.lock().remove(self.name);
        if matches!(before, Some(Problem::Failed(_))) {
            tracing::info!(component = self.name, "the node's network is in sync again");
        }
    }

    /// The component failed, and will try again.
    pub fn failed(&self, error: impl Display) {
        let before = self.readiness.problems.lock().insert(self.name, Problem::Failed(error.to_string()));
        if matches!(before, Some(Problem::Failed(_))) {
            tracing::debug!(component = self.name, %error, "failed to sync the node's network; retrying");
        } else {
            tracing::error!(component = self.name, %error, "failed to sync the node's network; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_network_is_ready_when_every_component_is() {
        let readiness = Readiness::default();
        let (routes, proxy) = (readiness.component("the pod network"), readiness.component("the proxy"));
        assert!(!readiness.has_failed());
        routes.failed("no route");
        assert_eq!(readiness.problem().as_deref(), Some("the pod network failed: no route; the proxy is starting"));
        proxy.ready();
        assert!(readiness.has_failed());
        routes.ready();
        assert_eq!(readiness.problem(), None);
    }
}
