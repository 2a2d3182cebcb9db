//! What all controllers share.

pub(crate) mod context;
pub(crate) mod discovery;
pub(crate) mod expectations;
pub(crate) mod metadata;
pub(crate) mod owners;
pub(crate) mod parallelize;
pub(crate) mod pod_control;
pub(crate) mod pods;
pub(crate) mod supervise;
pub(crate) mod templates;

pub(crate) use supervise::Supervisor as Manager;
