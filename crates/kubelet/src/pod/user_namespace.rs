//! The host IDs of pods that run in user namespaces.

use k8s_openapi::api::core::v1::Pod;

use crate::config::KubeletConfig;
use crate::error::Result;

/// Gives each pod with `hostUsers: false` a range of its own.
#[derive(Debug)]
pub struct UserNamespaces {}

impl UserNamespaces {
    /// Reads the ranges of existing pods.
    pub fn new(_config: &KubeletConfig) -> Result<Self> {
        Ok(Self {})
    }

    /// The host's ID for the pod's user and group 0, if it has a user namespace.
    pub fn first_host_id(&self, _pod: &Pod) -> Result<Option<u32>> {
        Ok(None) // SKELETON
    }
}
