//! Tests of the default admission chain against an in-memory cluster.
#![allow(clippy::unwrap_used)]

mod chain;
mod fake_cluster;
mod optional_plugins;
mod pod_certificates;
mod robustness;
