//! An API server on an in-memory store, for tests.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod mock_webhook;

pub(crate) use mock_webhook::MockWebhook;

use crate::server::chain::Caller;
use crate::server::{ApiServerConfig, Server, chain};
use axum::body::Body;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;
use tricorn_meta::UserInfo;
use tricorn_pki::ServiceAccountKey;
use tricorn_registry::{Encryption, Registry, Store};
use tricorn_store::{MemoryDisk, StoreConfig};

/// A wait longer than this fails the test.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The `Accept` header of `kubectl get`.
pub(crate) const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Awaits `what`, and panics after [`TIMEOUT`].
pub(crate) async fn within<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, what).await.expect("in time")
}

/// A server without background tasks, on a single-member store.
pub(crate) struct TestApi {
    pub server: Arc<Server>,
    store: Store,
}

impl TestApi {
    /// Starts a server with the namespace `default`.
    pub(crate) async fn start() -> Self {
        Self::with(|_| {}).await
    }

    /// Like [`Self::start`], with a modified configuration.
    pub(crate) async fn with(change: impl FnOnce(&mut ApiServerConfig)) -> Self {
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        within(store.leadership().wait_for(|now| now.is_leader)).await.unwrap();
        let key = Arc::new(ServiceAccountKey::create().unwrap());
        let mut config = ApiServerConfig::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6443, key);
        change(&mut config);
        let api = Self::on(store, config);
        api.create("/api/v1/namespaces", &json!({"metadata": {"name": "default"}})).await;
        api
    }

    /// Another server on the same store.
    pub(crate) fn another_server(&self) -> Self {
        let config = ApiServerConfig::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6443, Arc::new(ServiceAccountKey::create().unwrap()));
        Self::on(self.store.clone(), config)
    }

    fn on(store: Store, config: ApiServerConfig) -> Self {
        let server = Server::new(config, Registry::new(store.clone(), Encryption::default()));
        // No task syncs the CRDs, so requests must not wait for one.
        server.custom_resources.revision.send_replace(i64::MAX);
        server.aggregator.revision.send_replace(i64::MAX);
        server.authorization.set_synced(true);
        Self { server, store }
    }

    pub(crate) async fn stop(self) {
        self.server.storage.registry.shutdown().await;
        self.store.shutdown().await.unwrap();
    }

    /// Sends a request as a superuser. The response body is not read.
    pub(crate) async fn request(&self, request: http::request::Builder, body: impl Into<Body>) -> Response<Body> {
        self.request_as(UserInfo::new("admin", ["system:masters"]), request, body).await
    }

    /// Sends a request as `eve`, who has only the permissions from [`Self::allow_eve`].
    pub(crate) async fn as_eve(&self, request: http::request::Builder, body: impl Into<Body>) -> Response<Body> {
        self.request_as(UserInfo::new("eve", ["system:authenticated"]), request, body).await
    }

    /// Sends a request as `user`.
    pub(crate) async fn request_as(&self, user: UserInfo, request: http::request::Builder, body: impl Into<Body>) -> Response<Body> {
        let caller = Caller::Local { user: Arc::new(user), fence: None };
        within(chain::handle(self.server.clone(), request.body(body.into()).unwrap(), caller)).await
    }

    /// Replaces `eve`'s permissions with these rules.
    pub(crate) fn allow_eve(&self, rules: &Value) {
        let metadata = json!({"name": "eve"});
        let (role, subject) = (json!({"kind": "ClusterRole", "name": "eve"}), json!({"kind": "User", "name": "eve"}));
        let mut authorizer = self.server.authorization.authorizer.write();
        authorizer.apply("ClusterRole", &json!({"metadata": metadata, "rules": rules}));
        authorizer.apply("ClusterRoleBinding", &json!({"metadata": metadata, "roleRef": role, "subjects": [subject]}));
    }

    /// Sends a request as a superuser, with an optional JSON body of the given media type.
    pub(crate) async fn send(&self, method: Method, path: &str, accept: &str, body: Option<(&str, &Value)>) -> (StatusCode, Body) {
        let mut request = Request::builder().method(method).uri(path).header(ACCEPT, accept);
        if let Some((media, _)) = body {
            request = request.header(CONTENT_TYPE, media);
        }
        let response = self.request(request, body.map_or_else(Body::empty, |(_, value)| Body::from(value.to_string()))).await;
        (response.status(), response.into_body())
    }

    /// Like [`Self::send`], and parses the response as JSON.
    pub(crate) async fn send_json(&self, method: Method, path: &str, accept: &str, body: Option<(&str, &Value)>) -> (u16, Value) {
        let (code, body) = self.send(method, path, accept, body).await;
        let bytes = within(body.collect()).await.unwrap().to_bytes();
        (code.as_u16(), serde_json::from_slice(&bytes).unwrap())
    }

    pub(crate) async fn get(&self, path: &str, accept: &str) -> (u16, Value) {
        self.send_json(Method::GET, path, accept, None).await
    }

    pub(crate) async fn post(&self, path: &str, object: &Value) -> (u16, Value) {
        self.send_json(Method::POST, path, "application/json", Some(("application/json", object))).await
    }

    /// Creates an object and asserts success.
    pub(crate) async fn create(&self, path: &str, object: &Value) -> Value {
        let (code, response) = self.post(path, object).await;
        assert_eq!(code, 201, "{response}");
        response
    }

    /// Starts the CRD controller, creates a CRD and waits until it is served. Dropping the result stops the controller.
    pub(crate) async fn serve_crd(&self, crd: &Value) -> AbortOnDropHandle<()> {
        let custom_resources = &self.server.custom_resources;
        custom_resources.revision.send_replace(0);
        let controller = AbortOnDropHandle::new(tokio::spawn(crate::apiextensions::controller::run(custom_resources.clone())));
        let crd = self.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await;
        let revision: i64 = crate::object_meta::text(&crd, "resourceVersion").parse().unwrap();
        within(custom_resources.revision.subscribe().wait_for(|at| *at >= revision)).await.unwrap();
        controller
    }

    /// Creates a pod in the namespace `default` and gives it this status.
    pub(crate) async fn create_pod(&self, name: &str, status: &Value) {
        let (accounts, pods) = ("/api/v1/namespaces/default/serviceaccounts", "/api/v1/namespaces/default/pods");
        // A pod needs its service account, which may exist already.
        self.post(accounts, &json!({"metadata": {"name": "default"}})).await;
        self.create(pods, &json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})).await;
        let (code, response) = self.patch(&format!("{pods}/{name}/status"), &json!({"status": status})).await;
        assert_eq!(code, 200, "{response}");
    }

    /// Creates a Service with port 443 in the namespace `default`, whose backends are these ports on loopback.
    pub(crate) async fn create_service(&self, name: &str, ports: &[u16]) {
        let service = json!({"metadata": {"name": name}, "spec": {"clusterIP": "None", "ports": [{"port": 443}]}});
        self.create("/api/v1/namespaces/default/services", &service).await;
        self.add_backends(name, ports).await;
    }

    pub(crate) async fn add_backends(&self, service: &str, ports: &[u16]) {
        for port in ports {
            self.add_slice(service, *port, &json!({})).await;
        }
    }

    /// Validation rejects loopback addresses, so the EndpointSlice is written to the registry directly.
    pub(crate) async fn add_slice(&self, service: &str, port: u16, target: &Value) {
        let name = format!("{service}-{port}");
        let metadata = json!({"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": service}});
        let slice =
            json!({"metadata": metadata, "endpoints": [{"addresses": ["127.0.0.1"], "targetRef": target}], "ports": [{"port": port}]});
        let slices = crate::egress::service::endpoint_slices();
        self.server.storage.registry.create(&slices, "default", &name, slice, Default::default()).await.unwrap();
    }

    pub(crate) async fn put(&self, path: &str, object: &Value) -> (u16, Value) {
        self.send_json(Method::PUT, path, "application/json", Some(("application/json", object))).await
    }

    /// A merge patch.
    pub(crate) async fn patch(&self, path: &str, patch: &Value) -> (u16, Value) {
        self.send_json(Method::PATCH, path, "application/json", Some(("application/merge-patch+json", patch))).await
    }

    pub(crate) async fn delete(&self, path: &str) -> (u16, Value) {
        self.send_json(Method::DELETE, path, "application/json", None).await
    }
}
