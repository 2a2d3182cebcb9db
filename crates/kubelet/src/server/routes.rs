//! The routes of the kubelet's server. Every request is authorized before it is routed.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post, put};
use axum::{Json, Router};
use http::{StatusCode, Uri};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::auth::{self, Subject};
use super::error::HttpError;
use super::{ServerState, container_logs, local_volumes, metrics, stream, tunnel};
use crate::pod_manager;

/// The router behind its authorization check.
#[derive(Clone)]
pub(super) struct Routes {
    state: ServerState,
    router: Router,
}

impl Routes {
    pub fn new(state: ServerState) -> Self {
        let (exec, attach) = (get(stream::exec).post(stream::exec), get(stream::attach).post(stream::attach));
        let port_forward = get(stream::port_forward).post(stream::port_forward);
        let mut router = Router::new()
            .route("/healthz", get("ok"))
            .route("/healthz/ping", get("ok"))
            .route("/healthz/syncloop", get("ok"))
            .route("/pods", get(pod_list))
            .route("/runningpods", get(pod_list))
            .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs::get))
            .route("/stats/summary", get(metrics::summary))
            .route("/metrics", get(metrics::kubelet))
            .route("/metrics/resource", get(metrics::resource))
            .route("/exec/{namespace}/{pod}/{container}", exec.clone())
            .route("/exec/{namespace}/{pod}/{uid}/{container}", exec)
            .route("/attach/{namespace}/{pod}/{container}", attach.clone())
            .route("/attach/{namespace}/{pod}/{uid}/{container}", attach)
            .route("/portForward/{namespace}/{pod}", port_forward.clone())
            .route("/portForward/{namespace}/{pod}/{uid}", port_forward)
            .route("/tunnel/{namespace}/{pod}/{port}", post(tunnel::open))
            .route("/localVolumes/{name}", put(local_volumes::create).delete(local_volumes::delete));
        for prefix in ["/run", "/checkpoint", "/configz", "/logs", "/debug"] {
            router = router.route(prefix, any(not_implemented)).route(&format!("{prefix}/{{*rest}}"), any(not_implemented));
        }
        Self { router: router.fallback(not_found).method_not_allowed_fallback(not_found).with_state(state.clone()), state }
    }

    /// Handles one request. `peer` is the subject of the connection's client certificate.
    pub async fn handle(self, peer: Option<Subject>, mut request: Request) -> Response {
        trim_slashes(request.uri_mut());
        if let Err(denied) = auth::authorize(&self.state.context, peer, request.method(), request.uri().path(), request.headers()).await {
            return denied.into_response();
        }
        self.router.oneshot(request).await.into_response()
    }
}

/// Clients of upstream's kubelet use both `/pods` and `/pods/`.
fn trim_slashes(uri: &mut Uri) {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if let Ok(trimmed) = format!("/{}{query}", uri.path().trim_matches('/')).parse() {
        *uri = trimmed;
    }
}

async fn pod_list(State(state): State<ServerState>) -> Json<Value> {
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pod_manager::list(&state.pods)}))
}

async fn not_implemented(uri: Uri) -> HttpError {
    HttpError(StatusCode::NOT_IMPLEMENTED, format!("{}: not implemented\n", uri.path()))
}

async fn not_found() -> HttpError {
    HttpError::not_found("404 page not found")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::body::{Body, to_bytes};

    use super::*;

    /// A kubelet without pods, whose runtime and API server are down.
    fn routes(root: &std::path::Path) -> Routes {
        let context = crate::testing::context(crate::testing::config(root), crate::testing::unreachable_api());
        Routes::new(ServerState { context: Arc::new(context), pods: Default::default(), stop: Default::default() })
    }

    #[tokio::test]
    async fn every_path_is_routed_and_needs_authorization() {
        let root = tempfile::tempdir().unwrap();
        let routes = routes(root.path());
        let send = async |user: Option<&str>, method: &str, path: &str| {
            let peer = user.map(|name| Subject { name: name.into(), groups: Vec::new() });
            let response = routes.clone().handle(peer, Request::builder().method(method).uri(path).body(Body::empty()).unwrap()).await;
            (response.status().as_u16(), String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap())
        };
        for (method, path, code, text) in [
            ("GET", "/healthz", 200, "ok"),
            ("GET", "/runningpods/", 200, "PodList"),
            ("GET", "/metrics", 200, "kubelet_node_name{node=\"w1\"} 1\n"),
            ("GET", "/metrics/resource", 500, "list container stats"),
            ("GET", "/stats/summary?only_cpu_and_memory", 500, "list container stats"),
            ("GET", "/containerLogs/n/p/c?follow=true", 404, "pod \"p\" not found in namespace \"n\""),
            ("POST", "/exec/n/p/c?command=sh&command=-c&tty", 404, "pod does not exist: n/p"),
            ("GET", "/attach/n/p/uid/c", 404, "pod does not exist: n/p"),
            ("POST", "/portForward/n/p", 404, "pod does not exist: n/p"),
            ("POST", "/portForward/n/p/uid", 404, "pod does not exist: n/p"),
            ("POST", "/tunnel/n/p/80", 502, "is not running on node w1"),
            ("POST", "/tunnel/n/p/http", 400, "is not a port"),
            ("PUT", "/localVolumes/other", 400, "not the name of a local-path volume"),
            ("GET", "/logs/", 501, "not implemented"),
            ("POST", "/run/n/p/c", 501, "not implemented"),
            ("DELETE", "/pods", 404, "404 page not found"),
            ("GET", "/other", 404, "404 page not found"),
        ] {
            let (status, body) = send(Some("kube-apiserver-kubelet-client"), method, path).await;
            assert!(status == code && body.contains(text), "{method} {path}: {status} {body}");
            assert_eq!((send(None, method, path).await.0, send(Some("other"), method, path).await.0), (401, 403), "{method} {path}");
        }
    }
}
