//! Feeds the state from the API. Policies and this node's pods are always watched; namespaces and all pods only while a policy needs them.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio_util::sync::{CancellationToken, DropGuard};
use tricorn_client::{Change, Informer, Key, Kind, Subscription};

use super::pod::WatchedPod;
use super::runner::Shared;
use super::state::State;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Passes policies and local pods to the state, until the subscriptions are dropped.
pub fn subscribe(shared: &Arc<Shared>, policies: &Informer<NetworkPolicy>, local_pods: &Informer<WatchedPod>) -> [Subscription; 2] {
    let (for_policies, for_pods) = (shared.clone(), shared.clone());
    let policies = policies.subscribe(move |change| {
        for_policies.update(|state| match change {
            Change::Deleted(policy) => state.remove_policy(&Key::of(&**policy)),
            _ => state.set_policy(change.latest()),
        });
        for_policies.policy_changes.send_replace(());
    });
    [policies, local_pods.subscribe(move |change| for_pods.update(|state| apply_pod(state, change)))]
}

fn apply_pod(state: &mut State, change: &Change<WatchedPod>) {
    let pod = &change.latest().info;
    if let Some(old) = change.old().filter(|old| old.info.uid != pod.uid) {
        state.remove_pod(&old.info.uid);
    }
    match change {
        Change::Deleted(_) => state.remove_pod(&pod.uid),
        _ => state.set_pod(pod.clone()),
    }
}

/// The watches of namespaces and of the other nodes' pods. Dropping it ends them, and the state forgets those objects.
pub struct PeerWatches {
    pub pods: Informer<WatchedPod>,
    pub namespaces: Informer<Namespace>,
    shared: Arc<Shared>,
    subscriptions: Vec<Subscription>,
    _stop: DropGuard,
}

impl PeerWatches {
    pub fn start(shared: &Arc<Shared>, node_name: &str) -> Self {
        let (pods, namespaces) = (Informer::<WatchedPod>::new(), Informer::<Namespace>::new());
        let (for_pods, for_namespaces, node_name) = (shared.clone(), shared.clone(), node_name.to_owned());
        let subscriptions = vec![
            pods.subscribe(move |change| {
                let node = &change.latest().info.node_name;
                if !node.is_empty() && *node != node_name {
                    for_pods.update(|state| apply_pod(state, change));
                }
            }),
            namespaces.subscribe(move |change| {
                for_namespaces.update(|state| match change {
                    Change::Deleted(namespace) => state.remove_namespace(&namespace.name_any()),
                    _ => state.set_namespace(&change.latest().name_any(), change.latest().labels().clone()),
                });
            }),
        ];
        let stop = CancellationToken::new();
        spawn(&pods, &shared.client, &stop);
        spawn(&namespaces, &shared.client, &stop);
        Self { pods, namespaces, shared: shared.clone(), subscriptions, _stop: stop.drop_guard() }
    }
}

impl Drop for PeerWatches {
    fn drop(&mut self) {
        self.subscriptions.clear();
        self.shared.update(State::forget_peers);
    }
}

fn spawn<K>(informer: &Informer<K>, client: &kube::Client, stop: &CancellationToken)
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    tokio::spawn(informer.clone().run(Api::all(client.clone()), watcher::Config::default(), stop.clone()));
}

/// The server's message if it forbids one of the watches. Informers only retry.
pub async fn refusal(client: &kube::Client) -> Option<String> {
    let (policies, pods, namespaces) =
        tokio::join!(refusal_of::<NetworkPolicy>(client), refusal_of::<Pod>(client), refusal_of::<Namespace>(client));
    policies.or(pods).or(namespaces)
}

async fn refusal_of<K: Kind>(client: &kube::Client) -> Option<String> {
    match tokio::time::timeout(PROBE_TIMEOUT, Api::<K>::all(client.clone()).list_metadata(&ListParams::default().limit(1))).await {
        Ok(Err(kube::Error::Api(status))) if status.code == 403 => Some(status.message.clone()),
        _ => None,
    }
}
