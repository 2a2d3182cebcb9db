//! Dynamic admission: the webhooks and policies that are configured through the API. They run after the built-in plugins of each phase.
#![allow(dead_code, unused_imports)]

mod configurations;
mod dispatch;

pub(crate) use configurations::Configurations;
pub(crate) use dispatch::Dispatch;

use crate::context::RequestContext;
use crate::storage::Storage;
use async_trait::async_trait;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::sync::Arc;
use tricorn_admission::{AdmissionAttributes, Chain, ClusterReader, Reinvocation};
use tricorn_meta::Status;

/// The group of webhook configurations, policies and bindings. They are exempt from dynamic admission, so a broken one can be repaired.
const CONFIGURATION_GROUP: &str = "admissionregistration.k8s.io";

/// The webhooks or the policies of one phase.
#[async_trait]
pub(crate) trait DynamicPlugin: Send + Sync {
    /// The plugin's name in kube-apiserver.
    fn name(&self) -> &'static str;

    /// Whether it is certain that nothing is configured. Every write asks, so this must not lock.
    fn is_idle(&self) -> bool;

    /// Admits or rejects the request. Only a mutating plugin changes the object and uses `reinvocation`.
    async fn admit(&self, dispatch: &mut Dispatch<'_, '_>, reinvocation: &mut Reinvocation) -> Result<(), Status>;

    /// Adds the plugin's own metrics.
    fn register_metrics(&self, _all: &mut Registry) {}
}

/// The dynamic plugins of both phases, in upstream's order.
pub(crate) struct DynamicAdmission {
    storage: Arc<Storage>,
    mutating: Vec<Box<dyn DynamicPlugin>>,
    validating: Vec<Box<dyn DynamicPlugin>>,
}

/// What one mutating plugin remembers between the rounds of a request.
#[derive(Default)]
struct Progress {
    reinvocation: Reinvocation,
    /// The object as the plugin left it, if a later change calls for reinvocation.
    output: Option<Value>,
}

impl DynamicAdmission {
    pub(crate) fn new(storage: Arc<Storage>) -> Self {
        // Policies come before webhooks.
        let mutating: Vec<Box<dyn DynamicPlugin>> = vec![];
        let validating: Vec<Box<dyn DynamicPlugin>> = vec![];
        Self { storage, mutating, validating }
    }

    /// Whether any mutating policy or webhook may apply to the request.
    pub(crate) fn may_mutate(&self, request: &AdmissionAttributes<'_>) -> bool {
        may_apply(&self.mutating, request)
    }

    /// Whether any validating policy or webhook may apply to the request.
    pub(crate) fn may_validate(&self, request: &AdmissionAttributes<'_>) -> bool {
        may_apply(&self.validating, request)
    }

    /// Runs the mutating policies and webhooks. If they change the object, runs `chain` and those that ask for it once more.
    pub(crate) fn mutate<'a>(
        &'a self,
        context: &'a RequestContext,
        request: &'a mut AdmissionAttributes<'_>,
        chain: &'a Chain,
        cluster: &'a dyn ClusterReader,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let mut progress: Vec<Progress> = self.mutating.iter().map(|_| Progress::default()).collect();
            self.mutate_once(Dispatch::new(&self.storage, context, request, cluster), &mut progress).await?;
            if !progress.iter().any(|progress| progress.reinvocation.has_changed()) {
                return Ok(());
            }
            progress.iter_mut().for_each(|progress| progress.reinvocation.start_second_round());
            chain.mutate(request, cluster).await?;
            self.mutate_once(Dispatch::new(&self.storage, context, request, cluster), &mut progress).await
        })
    }

    async fn mutate_once(&self, mut dispatch: Dispatch<'_, '_>, progress: &mut [Progress]) -> Result<(), Status> {
        for (plugin, Progress { reinvocation, output }) in self.mutating.iter().zip(progress).filter(|(plugin, _)| !plugin.is_idle()) {
            dispatch.normalize();
            if output.take().is_some_and(|output| !tricorn_meta::json::equal(&output, dispatch.request().new_object())) {
                reinvocation.object_changed();
            }
            plugin.admit(&mut dispatch, reinvocation).await?;
            dispatch.write_back().await?;
            if reinvocation.round() == 0 && reinvocation.watches_for_changes() {
                output.clone_from(&dispatch.request().object);
            }
        }
        Ok(())
    }

    /// Runs the validating policies and webhooks.
    pub(crate) fn validate<'a>(
        &'a self,
        context: &'a RequestContext,
        request: &'a mut AdmissionAttributes<'_>,
        cluster: &'a dyn ClusterReader,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let mut dispatch = Dispatch::new(&self.storage, context, request, cluster);
            for plugin in self.validating.iter().filter(|plugin| !plugin.is_idle()) {
                plugin.admit(&mut dispatch, &mut Reinvocation::default()).await?;
            }
            Ok(())
        })
    }

    pub(crate) fn register_metrics(&self, all: &mut Registry) {
        self.mutating.iter().chain(&self.validating).for_each(|plugin| plugin.register_metrics(all));
    }
}

fn may_apply(plugins: &[Box<dyn DynamicPlugin>], request: &AdmissionAttributes<'_>) -> bool {
    plugins.iter().any(|plugin| !plugin.is_idle()) && request.resource.group != CONFIGURATION_GROUP
}
