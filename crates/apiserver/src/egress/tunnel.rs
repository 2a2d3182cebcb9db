//! Connections to pods through the kubelet of their node, so that servers need no route to the pod network.

use super::{Egress, MAX_ERROR_BODY_BYTES, Stream};
use axum::body::{Body, to_bytes};
use futures::future::BoxFuture;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tricorn_meta::json::text;

/// The kubelet tunnel to one port of a pod.
pub(crate) struct Tunnel {
    node: String,
    path: String,
}

impl Tunnel {
    /// `None` for a pod without a node.
    pub(super) fn to(pod: &Value, port: u16) -> Option<Self> {
        let node = text(pod, "spec.nodeName");
        let path = format!("/tunnel/{}/{}/{port}", text(pod, "metadata.namespace"), text(pod, "metadata.name"));
        (!node.is_empty()).then(|| Self { node: node.to_owned(), path })
    }

    /// Connects to the pod. Returns `None` if the kubelet is down or, like upstream's, has no tunnels; the caller then connects directly.
    pub(super) fn open<'a>(&'a self, egress: &'a Egress) -> BoxFuture<'a, Result<Option<Box<dyn Stream>>, String>> {
        Box::pin(async move {
            let request = Request::post(&self.path).header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
            let request = request.body(Body::empty()).map_err(|error| error.to_string())?;
            let Ok(kubelet) = egress.kubelet(&self.node).await else { return Ok(None) };
            let Ok(response) = egress.send(&kubelet, request, None).await else { return Ok(None) };
            match response.status() {
                StatusCode::SWITCHING_PROTOCOLS => {
                    let stream = hyper::upgrade::on(response).await.map_err(|error| error.to_string())?;
                    Ok(Some(Box::new(TokioIo::new(stream)) as Box<dyn Stream>))
                }
                StatusCode::NOT_FOUND => Ok(None),
                status => {
                    let cause = to_bytes(Body::new(response.into_body()), MAX_ERROR_BODY_BYTES).await.unwrap_or_default();
                    Err(format!("the kubelet of node {} answered {status}: {}", self.node, String::from_utf8_lossy(&cause)))
                }
            }
        })
    }
}
