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
use super::{ServerState, configz, container_logs, debug_pages, local_volumes, metrics, node_logs, stream, tunnel};
use crate::pod::worker::WorkerHandle;
use crate::stats;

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
            .route("/runningpods", get(running_pod_list))
            .route("/configz", get(configz::get))
            .route("/statusz", get(debug_pages::status))
            .route("/flagz", get(debug_pages::flags))
            .route("/logs", get(node_logs::get))
            .route("/logs/{*path}", get(node_logs::get))
            .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs::get))
            .route("/stats/summary", get(metrics::summary))
            .route("/metrics", get(metrics::kubelet))
            .route("/metrics/cadvisor", get(metrics::cadvisor))
            .route("/metrics/probes", get(metrics::probes))
            .route("/metrics/resource", get(metrics::resource))
            .route("/metrics/slis", get(metrics::health_checks))
            .route("/exec/{namespace}/{pod}/{container}", exec.clone())
            .route("/exec/{namespace}/{pod}/{uid}/{container}", exec)
            .route("/attach/{namespace}/{pod}/{container}", attach.clone())
            .route("/attach/{namespace}/{pod}/{uid}/{container}", attach)
            .route("/portForward/{namespace}/{pod}", port_forward.clone())
            .route("/portForward/{namespace}/{pod}/{uid}", port_forward)
            .route("/tunnel/{namespace}/{pod}/{port}", post(tunnel::open))
            .route("/localVolumes/{name}", put(local_volumes::create).delete(local_volumes::delete));
        for prefix in ["/run", "/checkpoint", "/debug"] {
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
    list_where(&state, |worker| !worker.is_removed())
}

async fn running_pod_list(State(state): State<ServerState>) -> Json<Value> {
    list_where(&state, |worker| {
        let observed = worker.observed();
        observed.sandboxes.iter().any(|sandbox| sandbox.ready) || observed.containers.iter().any(|instance| instance.running())
    })
}

fn list_where(state: &ServerState, is_listed: fn(&WorkerHandle) -> bool) -> Json<Value> {
    let pods: Vec<_> = stats::workers(&state.context).iter().filter(|worker| is_listed(worker)).map(|worker| worker.local_pod()).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pods}))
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
        let config = crate::KubeletConfig { flags: [("max-pods".into(), "7".into())].into(), ..crate::testing::config(root) };
        let context = crate::testing::context(config, crate::testing::unreachable_api());
        Routes::new(ServerState { context: Arc::new(context), pods: Default::default(), stop: Default::default() })
    }

    #[tokio::test]
    async fn every_path_is_routed_and_needs_authorization() {
        let root = tempfile::tempdir().unwrap();
        let routes = routes(root.path());
        std::fs::create_dir_all(root.path().join("logs")).unwrap();
        std::fs::write(root.path().join("logs/a b"), "text").unwrap();
        let send = async |user: Option<&str>, method: &str, path: &str| {
            let peer = user.map(|name| Subject { name: name.into(), groups: Vec::new(), certificate: None });
            let response = routes.clone().handle(peer, Request::builder().method(method).uri(path).body(Body::empty()).unwrap()).await;
            (response.status().as_u16(), String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap())
        };
        for (method, path, code, text) in [
            ("GET", "/healthz", 200, "ok"),
            ("GET", "/runningpods/", 200, "PodList"),
            ("GET", "/metrics", 200, "kubelet_node_name{node=\"w1\"} 1\n"),
            ("GET", "/metrics", 200, "kubelet_evictions{eviction_signal=\"pid.available\"} 0\n"),
            ("GET", "/metrics/resource", 200, "\nnode_cpu_usage_seconds_total "),
            ("GET", "/metrics/cadvisor", 200, "\nmachine_cpu_cores "),
            ("GET", "/metrics/probes", 200, "process_start_time_seconds"),
            ("GET", "/metrics/slis", 200, "kubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1\n"),
            ("GET", "/stats/summary?only_cpu_and_memory=true", 200, "usageNanoCores"),
            ("GET", "/stats/summary", 200, "inodesFree"),
            ("GET", "/configz", 200, "\"memory.available\":\"100Mi\""),
            ("GET", "/statusz", 200, "\nEmulation version: 1.37\n"),
            ("GET", "/flagz", 200, "\nmax-pods=7\n"),
            ("GET", "/containerLogs/n/p/c?tailLines=-1", 400, "tailLines"),
            ("GET", "/containerLogs/n/p/c?follow=true", 404, "pod \"p\" does not exist"),
            ("POST", "/exec/n/p/c?command=sh&command=-c&tty", 404, "pod does not exist: n/p"),
            ("GET", "/attach/n/p/uid/c", 404, "pod does not exist: n/p"),
            ("POST", "/portForward/n/p", 404, "pod does not exist: n/p"),
            ("POST", "/portForward/n/p/uid", 404, "pod does not exist: n/p"),
            ("POST", "/tunnel/n/p/80", 502, "is not running on node w1"),
            ("POST", "/tunnel/n/p/http", 400, "is not a port"),
            ("PUT", "/localVolumes/other", 400, "not the name of a local-path volume"),
            ("GET", "/logs/", 200, "<a href=\"a%20b\">a b</a>"),
            ("GET", "/logs/a%20b", 200, "text"),
            ("GET", "/logs/../pods", 404, "404 page not found"),
            ("GET", "/logs/?query=kubelet", 501, "journalctl"),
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
