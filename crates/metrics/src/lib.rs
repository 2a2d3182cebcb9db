//! Prometheus text output for every `/metrics` endpoint, the standard `process_*` metrics, and `/statusz` and `/flagz`.
//!
//! Components register their series in a `prometheus_client` registry. This crate depends on no other Tricorn crate.

pub mod debug_pages;
mod process;

use std::fmt;

use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;

pub use process::register_process_metrics;

/// Encodes `registry` in Prometheus' classic text format, which etcd and Kubernetes serve.
pub fn encode(registry: &Registry) -> Result<String, fmt::Error> {
    let mut text = String::new();
    prometheus_text::encode(&mut text, registry)?;
    Ok(text)
}
