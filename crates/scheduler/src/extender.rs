//! Scheduler extenders: HTTP services that filter and score nodes, review preemptions and bind pods.

mod calls;
mod config;
mod endpoint;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tracing::warn;

use self::calls::PodsByNode;
pub(crate) use self::config::ExtenderFile;
use self::endpoint::Endpoint;
use crate::cache::PodInfo;
use crate::framework::{FitError, Preemption, Verdicts};

/// What a scheduling cycle needs to know from the extenders before it can go on.
pub(crate) enum Question {
    /// Which of these nodes, which have passed the plugins, suit the pod, and how well.
    Nodes(Vec<Arc<Node>>),
    /// Which of these preemptions would help the pod, which was rejected with `error`.
    Victims { candidates: Vec<Preemption>, pods: PodsByNode, error: Box<FitError> },
}

pub(crate) enum Answer {
    Nodes(Verdicts),
    Victims { candidates: Vec<Preemption>, error: Box<FitError> },
}

/// All extenders. The ignorable ones come last.
#[derive(Default)]
pub(crate) struct Extenders(Vec<Extender>);

struct Extender {
    file: ExtenderFile,
    endpoint: Endpoint,
}

impl Extenders {
    pub(crate) fn any(&self) -> bool {
        !self.0.is_empty()
    }

    /// The resources that NodeResourcesFit leaves to an extender.
    pub(crate) fn ignored_resources(&self) -> Vec<&str> {
        let managed = self.0.iter().flat_map(|extender| &extender.file.managed_resources);
        managed.filter(|resource| resource.ignored_by_scheduler).map(|resource| resource.name.as_str()).collect()
    }

    /// The extenders that have a verb and are interested in the pod.
    fn serving(&self, pod: &PodInfo, verb: fn(&ExtenderFile) -> &String) -> Vec<&Extender> {
        self.0.iter().filter(|extender| !verb(&extender.file).is_empty() && extender.file.is_interested(pod)).collect()
    }

    /// Whether anyone answers [`Question::Nodes`] for the pod.
    pub(crate) fn checks_nodes(&self, pod: &PodInfo) -> bool {
        !(self.serving(pod, |file| &file.filter_verb).is_empty() && self.serving(pod, |file| &file.prioritize_verb).is_empty())
    }

    /// Whether anyone answers [`Question::Victims`] for the pod.
    pub(crate) fn checks_victims(&self, pod: &PodInfo) -> bool {
        !self.serving(pod, |file| &file.preempt_verb).is_empty()
    }

    pub(crate) async fn ask(&self, pod: &PodInfo, question: Question) -> Result<Answer, String> {
        match question {
            Question::Nodes(nodes) => self.check_nodes(pod, nodes).await.map(Answer::Nodes),
            Question::Victims { mut candidates, pods, error } => {
                for extender in self.serving(pod, |file| &file.preempt_verb) {
                    if !candidates.is_empty()
                        && let Some(left) = extender.unless_ignorable(pod, extender.preempt(pod, &candidates, &pods).await)?
                    {
                        candidates = left;
                    }
                }
                Ok(Answer::Victims { candidates, error })
            }
        }
    }

    /// One extender after another filters the nodes, and then all at once score those that are left.
    async fn check_nodes(&self, pod: &PodInfo, mut nodes: Vec<Arc<Node>>) -> Result<Verdicts, String> {
        let mut verdicts = Verdicts::new();
        for extender in self.serving(pod, |file| &file.filter_verb) {
            if !nodes.is_empty()
                && let Some(rejected) = extender.unless_ignorable(pod, extender.filter(pod, &nodes).await)?
            {
                verdicts.extend(rejected);
                nodes.retain(|node| !verdicts.contains_key(&node.name_any()));
            }
        }
        let scoring = if nodes.len() > 1 { self.serving(pod, |file| &file.prioritize_verb) } else { Vec::new() };
        let calls: Vec<_> = scoring.into_iter().map(|extender| extender.prioritize(pod, &nodes)).collect();
        let scores = futures::future::join_all(calls).await;
        for name in nodes.iter().map(|node| node.name_any()) {
            let total = scores.iter().filter_map(|scores| scores.get(&name).copied()).fold(0, i64::saturating_add);
            verdicts.insert(name, Ok(total));
        }
        Ok(verdicts)
    }

    /// Returns whether an extender has bound the pod.
    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<bool, String> {
        let Some(extender) = self.serving(pod, |file| &file.bind_verb).pop() else { return Ok(false) };
        Ok(extender.unless_ignorable(pod, extender.bind(pod, node).await)?.is_some())
    }
}

impl Extender {
    /// Turns the failure of an ignorable extender into `None`.
    fn unless_ignorable<T>(&self, pod: &PodInfo, result: Result<T, String>) -> Result<Option<T>, String> {
        match result {
            Err(error) if self.file.ignorable => {
                warn!(pod = %pod.key, %error, "skipping an ignorable extender");
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
