//! The interface of an admission plugin.

use async_trait::async_trait;
use tricorn_meta::Status;

use crate::{AdmissionAttributes, ClusterReader};

/// An admission plugin. [`Plugin::mutates`] and [`Plugin::validates`] run for every write and must be cheap.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// The plugin's name in kube-apiserver.
    fn name(&self) -> &'static str;

    /// Whether [`Plugin::mutate`] applies to the request.
    fn mutates(&self, _request: &AdmissionAttributes<'_>) -> bool {
        false
    }

    /// Whether [`Plugin::validate`] applies to the request.
    fn validates(&self, _request: &AdmissionAttributes<'_>) -> bool {
        false
    }

    /// Changes the object, or rejects the request.
    async fn mutate(&self, _request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        Ok(())
    }

    /// Accepts or rejects the request. It may add warnings and audit annotations, but must not change the object.
    async fn validate(&self, _request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        Ok(())
    }
}
