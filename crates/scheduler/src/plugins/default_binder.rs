//! Assigns a pod to its node through the `binding` subresource.

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Binding, ObjectReference, Pod};
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use tricorn_client::{Context as _, Objects, RequestError};

use crate::SCHEDULER_NAME;
use crate::cache::PodInfo;
use crate::framework::Plugin;

pub(super) struct DefaultBinder;

impl Plugin for DefaultBinder {
    fn name(&self) -> &'static str {
        "DefaultBinder"
    }

    fn bind<'a>(&self, pod: &'a PodInfo, node: &'a str, api: &'a Objects) -> Option<BoxFuture<'a, Result<(), RequestError>>> {
        let (key, uid) = (&pod.key, pod.pod.metadata.uid.clone());
        let binding = Binding {
            metadata: ObjectMeta { name: Some(key.name.clone()), namespace: Some(key.namespace.clone()), uid, ..ObjectMeta::default() },
            target: ObjectReference { kind: Some("Node".to_owned()), name: Some(node.to_owned()), ..ObjectReference::default() },
        };
        Some(Box::pin(async move {
            let pods: Api<Pod> = Api::namespaced(api.client().clone(), &key.namespace);
            let params = PostParams { field_manager: Some(SCHEDULER_NAME.to_owned()), ..PostParams::default() };
            let created = pods.create_subresource::<Binding, serde::de::IgnoredAny>("binding", &key.name, &params, &binding).await;
            created.context("bind", || format!("Pod {key} to node {node}")).map(drop)
        }))
    }
}
