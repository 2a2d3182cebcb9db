//! The admission chain, which runs the plugins in order.

use std::time::{Duration, Instant};

use tricorn_meta::Status;

use crate::plugins::{self, Charges, NamespaceLifecycle, ResourceQuota};
use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin, PluginSelection};

/// Texts for `Warning` headers.
pub type Warnings = Vec<String>;

/// The two phases of admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// May change the object.
    Mutating,
    /// Sees the object as it will be stored.
    Validating,
}

/// Is told of each run of a plugin: its name, the phase, the operation, whether it rejected the request, and how long it took.
type Observer = Box<dyn Fn(&'static str, Phase, Operation, bool, Duration) + Send + Sync>;

/// The admission chain.
pub struct Chain {
    plugins: Vec<Box<dyn Plugin>>,
    quota: Option<ResourceQuota>,
    observer: Observer,
}

impl Chain {
    /// The selected plugins, in upstream's order. `observer` is for metrics.
    pub fn new(selection: &PluginSelection, observer: Observer) -> Self {
        let plugins = plugins::all().into_iter().filter(|plugin| selection.is_enabled(plugin.name())).collect();
        Self { plugins, quota: selection.is_enabled(ResourceQuota::NAME).then(ResourceQuota::default), observer }
    }

    /// The plugins that are enabled by default.
    pub fn builtin() -> Self {
        Self::new(&PluginSelection::default(), Box::new(|_, _, _, _, _| {}))
    }

    /// Names of the plugins, in order.
    pub fn names(&self) -> Vec<&'static str> {
        self.plugins.iter().map(|p| p.name()).chain(self.quota.iter().map(|_| ResourceQuota::NAME)).collect()
    }

    /// Runs the mutating phase.
    pub async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        for plugin in &self.plugins {
            if plugin.mutates(request) {
                let start = Instant::now();
                let result = plugin.mutate(request, cluster).await;
                (self.observer)(plugin.name(), Phase::Mutating, request.operation, result.is_err(), start.elapsed());
                result?;
            }
        }
        Ok(())
    }

    /// Runs the validating phase. Call it after schema validation.
    pub async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        for plugin in &self.plugins {
            if plugin.validates(request) {
                let start = Instant::now();
                let result = plugin.validate(request, cluster).await;
                (self.observer)(plugin.name(), Phase::Validating, request.operation, result.is_err(), start.elapsed());
                result?;
            }
        }
        Ok(())
    }

    /// Checks the request against the namespace's quotas and computes their new usage.
    ///
    /// Call it last, so that a rejected request is not charged, and again whenever a precondition of the result fails in the store.
    pub async fn charge(&self, request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Charges, Status> {
        let is_new = request.operation == Operation::Create && NamespaceLifecycle.mutates(request);
        let namespace = if is_new && self.plugins.iter().any(|plugin| plugin.name() == NamespaceLifecycle::NAME) {
            Some(NamespaceLifecycle::check_namespace(request, cluster).await?)
        } else {
            None
        };
        let charges = match &self.quota {
            Some(quota) => quota.charge(request, cluster).await?,
            None => Charges::default(),
        };
        Ok(Charges { namespace, ..charges })
    }

    /// Runs both phases without charging quotas, and returns the warnings.
    pub async fn admit(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Warnings, Status> {
        self.mutate(request, cluster).await?;
        self.validate(request, cluster).await?;
        Ok(std::mem::take(&mut request.warnings))
    }
}
