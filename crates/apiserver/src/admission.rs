//! Dynamic admission: the webhooks and policies that are configured through the API or in files. They run after the built-in plugins of each phase.

mod configurations;
mod dispatch;
mod manifests;
mod metrics;
mod policy;
mod webhook;

pub(crate) use configurations::Configurations;
pub(crate) use dispatch::Dispatch;
pub use manifests::AdmissionManifests;
pub(crate) use metrics::AdmissionMetrics;
pub(crate) use policy::check_param_access;

use crate::context::RequestContext;
use crate::egress::Egress;
use crate::handlers::ResourceHandler;
use crate::storage::Storage;
use async_trait::async_trait;
use futures::future::BoxFuture;
use policy::{MutatingPolicies, ValidatingPolicies};
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::{AdmissionAttributes, Chain, ClusterReader, Phase, PluginSelection, Reinvocation};
use tricorn_meta::Status;
use webhook::{MutatingWebhooks, ValidatingWebhooks};

/// The group of webhook configurations, policies and bindings. Only those from files see them, so a broken stored one can be repaired.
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
    pub metrics: Arc<AdmissionMetrics>,
    mutating: Vec<Box<dyn DynamicPlugin>>,
    validating: Vec<Box<dyn DynamicPlugin>>,
    has_manifests: bool,
}

/// What one mutating plugin remembers between the rounds of a request.
#[derive(Default)]
struct Progress {
    reinvocation: Reinvocation,
    /// The object as the plugin left it, if a later change calls for reinvocation.
    output: Option<Value>,
}

impl DynamicAdmission {
    pub(crate) fn new(storage: Arc<Storage>, egress: &Arc<Egress>, selection: &PluginSelection, manifests: &AdmissionManifests) -> Self {
        // Policies come before webhooks.
        let mut mutating: Vec<Box<dyn DynamicPlugin>> = vec![
            Box::new(MutatingPolicies::new(&storage, manifests)),
            Box::new(MutatingWebhooks::new(&storage.registry, egress, manifests)),
        ];
        let mut validating: Vec<Box<dyn DynamicPlugin>> = vec![
            Box::new(ValidatingPolicies::new(&storage, manifests)),
            Box::new(ValidatingWebhooks::new(&storage.registry, egress, manifests)),
        ];
        for plugins in [&mut mutating, &mut validating] {
            plugins.retain(|plugin| selection.is_enabled(plugin.name()));
        }
        Self { storage, metrics: Arc::new(AdmissionMetrics::new()), mutating, validating, has_manifests: !manifests.is_empty() }
    }

    /// Whether any mutating policy or webhook may apply to the request.
    pub(crate) fn may_mutate(&self, request: &AdmissionAttributes<'_>) -> bool {
        self.may_apply(&self.mutating, request)
    }

    /// Whether any validating policy or webhook may apply to the request.
    pub(crate) fn may_validate(&self, request: &AdmissionAttributes<'_>) -> bool {
        self.may_apply(&self.validating, request)
    }

    fn may_apply(&self, plugins: &[Box<dyn DynamicPlugin>], request: &AdmissionAttributes<'_>) -> bool {
        plugins.iter().any(|plugin| !plugin.is_idle())
            && (self.has_manifests || request.resource.group != CONFIGURATION_GROUP)
            && !is_review(request)
    }

    /// Runs the mutating policies and webhooks. If they change the object, runs `chain` and those that ask for it once more.
    pub(crate) fn mutate<'a>(
        &'a self,
        context: &'a RequestContext,
        handler: &'a ResourceHandler,
        request: &'a mut AdmissionAttributes<'_>,
        chain: &'a Chain,
        cluster: &'a dyn ClusterReader,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let mut progress: Vec<Progress> = self.mutating.iter().map(|_| Progress::default()).collect();
            self.mutate_once(Dispatch::new(self, context, handler, request, cluster), &mut progress).await?;
            if !progress.iter().any(|progress| progress.reinvocation.has_changed()) {
                return Ok(());
            }
            progress.iter_mut().for_each(|progress| progress.reinvocation.start_second_round());
            chain.mutate(request, cluster).await?;
            self.mutate_once(Dispatch::new(self, context, handler, request, cluster), &mut progress).await
        })
    }

    async fn mutate_once(&self, mut dispatch: Dispatch<'_, '_>, progress: &mut [Progress]) -> Result<(), Status> {
        for (plugin, Progress { reinvocation, output }) in self.mutating.iter().zip(progress).filter(|(plugin, _)| !plugin.is_idle()) {
            dispatch.object_may_have_changed();
            if output.take().is_some_and(|output| output != normalized(dispatch.request().new_object())) {
                reinvocation.object_changed();
            }
            self.run(plugin.as_ref(), Phase::Mutating, &mut dispatch, reinvocation).await?;
            dispatch.write_back().await?;
            if reinvocation.round() == 0 && reinvocation.watches_for_changes() {
                *output = Some(normalized(dispatch.request().new_object()));
            }
        }
        Ok(())
    }

    /// Runs the validating policies and webhooks.
    pub(crate) fn validate<'a>(
        &'a self,
        context: &'a RequestContext,
        handler: &'a ResourceHandler,
        request: &'a mut AdmissionAttributes<'_>,
        cluster: &'a dyn ClusterReader,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let mut dispatch = Dispatch::new(self, context, handler, request, cluster);
            for plugin in self.validating.iter().filter(|plugin| !plugin.is_idle()) {
                self.run(plugin.as_ref(), Phase::Validating, &mut dispatch, &mut Reinvocation::default()).await?;
            }
            Ok(())
        })
    }

    async fn run(
        &self,
        plugin: &dyn DynamicPlugin,
        phase: Phase,
        dispatch: &mut Dispatch<'_, '_>,
        reinvocation: &mut Reinvocation,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let result = plugin.admit(dispatch, reinvocation).await;
        self.metrics.plugin(plugin.name(), phase, dispatch.request().operation, result.is_err(), start.elapsed());
        result
    }

    pub(crate) fn register_metrics(&self, all: &mut Registry) {
        self.metrics.register(all);
        self.mutating.iter().chain(&self.validating).for_each(|plugin| plugin.register_metrics(all));
    }
}

fn normalized(object: &Value) -> Value {
    let mut object = object.clone();
    tricorn_schema::normalize_builtin(&mut object);
    object
}

/// Webhooks and policies never see reviews, because refusing those would break authentication and authorization.
fn is_review(request: &AdmissionAttributes<'_>) -> bool {
    matches!(request.resource.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
        && request.resource.resource.ends_with("reviews")
}
