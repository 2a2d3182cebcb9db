//! The admission chain, which runs the plugins in order.

use tricorn_meta::Status;

use crate::plugins::{self, Charges, NamespaceLifecycle, ResourceQuota};
use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

/// Texts for `Warning` headers.
pub type Warnings = Vec<String>;

/// The admission chain.
pub struct Chain {
    plugins: Vec<Box<dyn Plugin>>,
    quota: Option<ResourceQuota>,
}

impl Chain {
    /// A chain without plugins.
    pub fn empty() -> Self {
        Self { plugins: Vec::new(), quota: None }
    }

    /// The plugins that upstream enables by default, in upstream's order.
    pub fn builtin() -> Self {
        Self { plugins: plugins::default_plugins(), quota: Some(ResourceQuota::default()) }
    }

    /// Appends a plugin.
    pub fn with_plugin(mut self, plugin: Box<dyn Plugin>) -> Self {
        self.plugins.push(plugin);
        self
    }

    /// Removes the named plugins, like kube-apiserver's `--disable-admission-plugins`.
    pub fn without(mut self, names: &[&str]) -> Self {
        self.plugins.retain(|p| !names.contains(&p.name()));
        self.quota = self.quota.filter(|_| !names.contains(&ResourceQuota::NAME));
        self
    }

    /// Names of the plugins, in order.
    pub fn names(&self) -> Vec<&'static str> {
        self.plugins.iter().map(|p| p.name()).chain(self.quota.iter().map(|_| ResourceQuota::NAME)).collect()
    }

    /// Runs the mutating phase.
    pub async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        for plugin in &self.plugins {
            if plugin.mutates(request) {
                plugin.mutate(request, cluster).await?;
            }
        }
        Ok(())
    }

    /// Runs the validating phase. Call it after schema validation.
    pub async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        for plugin in &self.plugins {
            if plugin.validates(request) {
                plugin.validate(request, cluster).await?;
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
