//! The runtime handler that a pod's RuntimeClass names. It is recorded in the pod's directory, so that containers restart without the API,
//! and after the class is deleted.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use tricorn_proto::cri::RuntimeHandlerFeatures;

use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::spec;

fn record(context: &Context, pod: &Pod) -> PathBuf {
    context.config.pod_dir(spec::uid(pod)).join("runtime-handler")
}

/// Without its line end, the record is one that a crash left incomplete.
fn recorded(context: &Context, pod: &Pod) -> Option<String> {
    spec::runtime_class(pod)?;
    Some(std::fs::read_to_string(record(context, pod)).ok()?.strip_suffix('\n')?.to_owned())
}

/// The handler for a new sandbox; empty for the runtime's default. The pod's directory must exist.
pub(super) async fn resolve(context: &Context, pod: &Pod) -> Result<String> {
    let Some(name) = spec::runtime_class(pod) else { return Ok(String::new()) };
    if let Some(handler) = recorded(context, pod) {
        return Ok(handler);
    }
    let class = kube::Api::<RuntimeClass>::all(context.client.clone()).get_opt(name).await;
    let class = class.map_err(Error::api("get", format!("RuntimeClass {name}")))?;
    let handler = class.ok_or_else(|| Error::Invalid(format!("spec.runtimeClassName: RuntimeClass {name:?} not found")))?.handler;
    if context.runtime.handlers.as_ref().is_some_and(|known| !known.contains_key(&handler)) {
        return Err(Error::Invalid(format!(
            "spec.runtimeClassName: the container runtime has no handler {handler:?}, which {name:?} names"
        )));
    }
    let path = record(context, pod);
    std::fs::write(&path, format!("{handler}\n")).map_err(Error::io("write", &path))?;
    Ok(handler)
}

/// What the handler of the pod's sandbox can do.
pub fn handler_features(context: &Context, pod: &Pod) -> RuntimeHandlerFeatures {
    context.features.handler(&recorded(context, pod).unwrap_or_default())
}
