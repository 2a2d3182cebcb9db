//! The stages that a pod passes through, under upstream's names, and the trait by which a plugin takes part in them.
//!
//! PreEnqueue decides whether a pod enters the queue. PreFilter, Filter, PreScore and Score choose its node, and PostFilter runs if there is
//! none. Reserve, PreBind and Bind make the choice permanent; Unreserve undoes Reserve. Where upstream passes a `CycleState` from one stage to
//! the next, here the earlier stage returns a value that performs the later one.

pub(crate) mod args;
mod cycle;
mod events;
mod fit_error;
mod preemption;
mod profile;
mod score;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tricorn_client::{Objects, RequestError};

use self::args::Args;
pub(crate) use self::cycle::{EXTENDER, EXTENDER_NOT_ASKED, Filters, TieBreak, Verdicts, feasible_nodes, select_node};
pub(crate) use self::events::{ClusterEvent, PodChange, QueueingHint};
pub(crate) use self::fit_error::{FitError, Rejection};
pub(crate) use self::preemption::Preemption;
pub(crate) use self::profile::{Profile, Stage, Weighted};
pub(crate) use self::score::{MAX_SCORE, Scorer, normalize, normalize_reversed};
use crate::cache::{Cache, NodeInfo, PodInfo, Template};

/// How long PreBind waits for its writes to take effect, unless a plugin's arguments say otherwise.
pub(crate) const DEFAULT_PRE_BIND_TIMEOUT: Duration = Duration::from_mins(10);

/// A plugin implements the stages that it needs. Its only state is its arguments.
pub(crate) trait Plugin: Send + Sync {
    /// Upstream's name for the plugin.
    fn name(&self) -> &'static str;

    /// Returns the plugin with the `args` of a profile's `pluginConfig`, which are not empty. An error starts with the path of an argument.
    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        Err(format!("{}: {} has no arguments", args.keys().next().map_or("", String::as_str), self.name()))
    }

    /// Whether the event may help some pod that this plugin rejected. A new node requeues every pod, so no plugin lists it.
    fn requeues_on(&self, _event: &ClusterEvent) -> bool {
        false
    }

    /// For an event that [`Plugin::requeues_on`] accepts: whether it may help this pod.
    fn queueing_hint(&self, _event: &ClusterEvent, _pod: &PodInfo) -> QueueingHint {
        QueueingHint::AfterBackoff
    }

    /// Whether the change of another pod may help the pods of this template that the plugin rejected.
    fn requeues_on_pod(&self, _change: &PodChange, _rejected: &Template) -> bool {
        false
    }

    /// PreEnqueue: whether the pod is ready to be scheduled.
    fn pre_enqueue(&self, _pod: &PodInfo) -> bool {
        true
    }

    /// PreFilter: returns the plugin's Filter for this pod, `None` if it accepts all nodes, or an error if it rejects all nodes.
    fn pre_filter<'a>(&'a self, _pod: &'a PodInfo, _cache: &'a Cache) -> PreFilterResult<'a> {
        Ok(None)
    }

    /// PostFilter: looks for a way to make an unschedulable pod fit later.
    fn post_filter(&self, _profile: &Profile, _pod: &PodInfo, _cache: &Cache, _error: &FitError) -> Option<PostFilterResult> {
        None
    }

    /// PreScore: returns the plugin's Score for this pod, or `None` if it has no preference among the feasible nodes.
    fn pre_score<'a>(&'a self, _pod: &'a PodInfo, _cache: &'a Cache, _feasible: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        None
    }

    /// Reserve: records in the cache what the pod takes besides its node. It runs directly after the node has passed the filters.
    fn reserve(&self, _pod: &PodInfo, _node: &str, _cache: &mut Cache) -> Option<Arc<dyn Reservation>> {
        None
    }

    /// Bind: returns the request that assigns the pod to the node. The first plugin that returns one is used.
    fn bind<'a>(&self, _pod: &'a PodInfo, _node: &'a str, _api: &'a Objects) -> Option<BoxFuture<'a, Result<(), RequestError>>> {
        None
    }
}

/// The error is the reason for rejecting all nodes. Preemption cannot resolve it.
pub(crate) type PreFilterResult<'a> = Result<Option<Box<dyn Filter<'a> + 'a>>, String>;

/// The Filter stage of one plugin for one pod.
pub(crate) trait Filter<'a> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection>;

    /// Updates what PreFilter counted, as if `other` had been added to `node` (`delta` is 1) or removed from it (-1). Preemption calls this.
    fn count_pod(&mut self, _other: &PodInfo, _node: &'a NodeInfo, _delta: i64) {}

    /// An error that it met on some node. The pod is then not scheduled at all, but tried again after its back-off.
    fn error(&self) -> Option<&str> {
        None
    }
}

impl<F: Fn(&NodeInfo) -> Result<(), Rejection>> Filter<'_> for F {
    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        self(node)
    }
}

/// The PreFilter result for a Filter that looks at nothing but the node and its pods.
pub(crate) fn filter_with<'a>(filter: impl Fn(&NodeInfo) -> Result<(), Rejection> + 'a) -> PreFilterResult<'a> {
    Ok(Some(Box::new(filter)))
}

#[derive(Debug)]
pub(crate) enum PostFilterResult {
    /// The pod fits once the victims of any one of these are gone.
    Preempt(Vec<Preemption>),
    /// The victims of an earlier preemption are still terminating. The pod keeps its nominated node.
    Wait(String),
    /// The pod gives up something that it holds, and is tried again after its back-off.
    Release { reason: String, release: Arc<dyn Release> },
    /// Nothing helps, for this reason.
    Unschedulable(String),
}

/// The write with which a pod that fits nowhere gives up what it holds.
pub(crate) trait Release: Debug + Send + Sync {
    fn release<'a>(&'a self, pod: &'a PodInfo, api: &'a Objects) -> BoxFuture<'a, Result<(), RequestError>>;
}

/// What a plugin reserved for a pod, with its PreBind and Unreserve stages.
pub(crate) trait Reservation: Send + Sync {
    /// The first half of PreBind: writes to the API. It runs in a task of its own.
    fn pre_bind<'a>(&'a self, api: &'a Objects) -> BoxFuture<'a, Result<(), String>>;

    /// The second half of PreBind: whether the writes have had their effect. It is asked again whenever a node, claim or volume changes.
    fn is_ready(&self, cache: &Cache) -> Result<bool, String>;

    /// How long after its writes the pod gives up waiting for [`Reservation::is_ready`].
    fn timeout(&self) -> Duration {
        DEFAULT_PRE_BIND_TIMEOUT
    }

    /// Unreserve: removes what Reserve recorded. It also runs after a successful PreBind, when the cached objects themselves show it.
    fn unreserve(&self, cache: &mut Cache);
}
