#![allow(clippy::unwrap_used)]

use super::*;
use crate::server::FrontProxy;
use crate::testing::{MockWebhook, TestApi, within};
use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{AUTHORIZATION, CONNECTION, LOCATION, UPGRADE};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::json;
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tricorn_pki::{Authorities, Authority, ClientAuth, Profile};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const OWN: &str = "/apis/apiregistration.k8s.io/v1/apiservices/v1.sea.example";
const ROOT: &str = "/apis/sea.example/v1";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// A server with a front-proxy certificate, and a backend that requires it.
struct Cluster {
    api: TestApi,
    backend: Option<MockWebhook>,
    _task: AbortOnDropHandle<()>,
}

async fn respond(mut request: Request<Incoming>) -> Response<Body> {
    let document = match request.uri().path() {
        ROOT => json!({"kind": "APIResourceList", "resources": [{"name": "hats", "kind": "Hat", "verbs": ["get"]}]}),
        "/openapi/v2" => json!({"paths": {format!("{ROOT}/hats"): {}, "/other": {}}, "definitions": {"Hat": {"type": "object"}}}),
        "/openapi/v3" => json!({"paths": {"apis/sea.example/v1": {"serverRelativeURL": format!("/openapi/v3{ROOT}?hash=1")}}}),
        path if path.ends_with("/moved") => return Response::builder().status(302).header(LOCATION, "/api").body(Body::empty()).unwrap(),
        _ if request.uri().query() == Some("watch=1") => {
            return Response::new(Body::from_stream(stream::iter([Ok::<_, String>(Bytes::from("event"))]).chain(stream::pending())));
        }
        _ if request.headers().contains_key(UPGRADE) => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                tokio::io::copy(&mut from, &mut to).await
            });
            return Response::builder().status(101).header(CONNECTION, "Upgrade").header(UPGRADE, "echo").body(Body::empty()).unwrap();
        }
        _ => {
            let headers = request.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
            let (headers, url) = (Vec::from_iter(headers), request.uri().to_string());
            let body = request.into_body().collect().await.unwrap().to_bytes();
            json!({"url": url, "headers": headers, "body": String::from_utf8_lossy(&body)})
        }
    };
    Response::new(document.to_string().into())
}

impl Cluster {
    /// The APIService exists, and its Service does not.
    async fn without_service() -> Self {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let authority = Authority::create("front-proxy", now, day).unwrap();
        let identity = RotatingIdentity::new(&authority.issue(&Profile::client("system:auth-proxy", &[], day), now).unwrap()).unwrap();
        let ca_pem = authority.certificate_pem().to_owned();
        let backend = MockWebhook::serve(&ClientAuth::Required(Authorities::new(&ca_pem).unwrap()), respond).await;
        let authorities = tokio::sync::watch::channel(crate::ExtensionAuthorities { ca_pem, client_ca_pem: String::new() }).1;
        let api = TestApi::with(|config| config.front_proxy = Some(FrontProxy { authorities, identity })).await;
        let task = AbortOnDropHandle::new(tokio::spawn(api.server.aggregator.clone().run()));
        api.create(API_SERVICES, &api_service("sea.example", &backend)).await;
        Self { api, backend: Some(backend), _task: task }
    }

    async fn available() -> Self {
        let cluster = Self::without_service().await;
        cluster.api.create_service("mock", &[cluster.port()]).await;
        cluster.wait_for_reason(OWN, "Passed").await;
        cluster
    }

    fn port(&self) -> u16 {
        self.backend.as_ref().unwrap().port()
    }

    async fn wait_for(&self, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        within(async {
            loop {
                match self.api.get(path, "").await.1 {
                    found if holds(&found) => return found,
                    _ => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        })
        .await
    }

    async fn wait_for_reason(&self, path: &str, reason: &str) -> Value {
        let found = self.wait_for(path, |found| found["status"]["conditions"][0]["reason"] == reason).await;
        self.api.server.aggregator.wait_for_sync(Freshness::Latest).await.unwrap();
        found["status"]["conditions"][0].clone()
    }

    async fn discovered(&self) -> Value {
        self.api.get("/apis", AGGREGATED).await.1["items"].as_array().unwrap().last().unwrap()["versions"][0].clone()
    }

    async fn code(&self, path: &str) -> u16 {
        self.api.request(Request::get(path), Body::empty()).await.status().as_u16()
    }
}

fn api_service(group: &str, backend: &MockWebhook) -> Value {
    let spec = json!({
        "group": group, "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 1,
        "service": {"namespace": "default", "name": "mock"}, "caBundle": backend.ca_bundle(),
    });
    json!({"metadata": {"name": format!("v1.{group}")}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread")]
async fn the_condition_and_discovery_follow_the_backend() {
    let mut cluster = Cluster::without_service().await;
    let missing = cluster.wait_for_reason(OWN, "ServiceNotFound").await;
    assert_eq!((&missing["status"], &missing["message"]), (&json!("False"), &json!(r#"service/mock in "default" is not present"#)));
    assert_eq!((cluster.code(ROOT).await, cluster.code(&format!("{ROOT}/hats")).await), (503, 503));
    assert_eq!(cluster.discovered().await, json!({"version": "v1", "freshness": "Stale", "resources": []}));

    cluster.api.create_service("mock", &[]).await;
    cluster.wait_for_reason(OWN, "EndpointsNotFound").await;
    cluster.api.add_backends("mock", &[cluster.port()]).await;
    cluster.wait_for_reason(OWN, "Passed").await;
    assert_eq!(cluster.api.get(ROOT, "").await.1["resources"][0]["name"], "hats");
    assert_eq!(cluster.api.get("/apis/sea.example", "").await.1["preferredVersion"]["version"], "v1");
    let current = cluster.discovered().await;
    assert_eq!((&current["freshness"], &current["resources"][0]["resource"]), (&json!("Current"), &json!("hats")));

    cluster.backend = None;
    cluster.api.patch(OWN, &json!({"spec": {"versionPriority": 2}})).await;
    cluster.wait_for_reason(OWN, "FailedDiscoveryCheck").await;
    let stale = cluster.discovered().await;
    assert_eq!((&stale["freshness"], &stale["resources"]), (&json!("Stale"), &current["resources"]));
    let metrics = cluster.api.server.render_metrics().unwrap();
    for line in [
        r#"aggregator_unavailable_apiservice{name="v1.sea.example"} 1"#,
        r#"aggregator_unavailable_apiservice_total{name="v1.sea.example",reason="FailedDiscoveryCheck"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line}");
    }

    cluster.api.delete(OWN).await;
    cluster.wait_for("/apis", |groups| !groups.to_string().contains("sea.example")).await;
    assert_eq!(cluster.code(ROOT).await, 404);
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backend_is_told_the_user_and_sees_no_credentials() {
    let cluster = Cluster::available().await;
    let url = format!("{ROOT}/namespaces/default/hats?a=%2F");
    let request = || Request::post(&url).header(AUTHORIZATION, "Bearer secret").header("x-remote-group", "system:masters");
    assert_eq!(cluster.api.as_eve(request(), "hat").await.status(), 403);
    cluster.api.allow_eve(&json!([{"apiGroups": ["sea.example"], "resources": ["hats"], "verbs": ["create"]}]));
    let seen = cluster.api.as_eve(request(), "hat").await.into_body().collect().await.unwrap().to_bytes();
    let seen: Value = serde_json::from_slice(&seen).unwrap();
    assert_eq!((&seen["url"], &seen["body"]), (&json!(url), &json!("hat")));
    let identity = list(&seen, "headers").iter().filter_map(Value::as_str).filter(|line| line.starts_with(['x', 'a']));
    assert_eq!(Vec::from_iter(identity), ["x-remote-user: eve", "x-remote-group: system:authenticated"]);
    assert_eq!(cluster.code(&format!("{ROOT}/hats/moved")).await, 502);
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backend_reads_the_url_as_authorization_has() {
    let cluster = Cluster::available().await;
    for path in ["hats/a%2Fconsole", "hats/a/../../caps", "hats/%2e%2e/caps"] {
        assert_eq!(cluster.code(&format!("{ROOT}/{path}")).await, 400, "{path}");
    }
    let seen = cluster.api.get(&format!("{ROOT}/hats?fieldSelector=metadata.name=a,b!=;"), "").await.1;
    assert_eq!(seen["url"], format!("{ROOT}/hats?fieldSelector=metadata.name%3Da%2Cb%21%3D%3B"));
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_upgrades_are_streamed() {
    let cluster = Cluster::available().await;
    let mut watch = cluster.api.request(Request::get(format!("{ROOT}/hats?watch=1")), Body::empty()).await.into_body();
    assert_eq!(within(watch.frame()).await.unwrap().unwrap().into_data().unwrap(), "event");

    let (client, accepted) = tokio::io::duplex(1024);
    let server = cluster.api.server.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let caller =
            crate::server::chain::Caller::Local { user: Arc::new(tricorn_meta::UserInfo::new("admin", ["system:masters"])), fence: None };
        futures::FutureExt::map(crate::server::chain::handle(server.clone(), request.map(Body::new), caller), Ok::<_, String>)
    });
    tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(accepted), service).with_upgrades());
    let request = Request::get(format!("{ROOT}/hats/a/console")).header(CONNECTION, "Upgrade").header(UPGRADE, "echo");
    let (response, _connection) = within(tricorn_net::send_request(client, request.body(Body::empty()).unwrap())).await.unwrap();
    let mut stream = TokioIo::new(within(hyper::upgrade::on(response)).await.unwrap());
    stream.write_u32(7).await.unwrap();
    assert_eq!(within(stream.read_u32()).await.unwrap(), 7);

    cluster.api.server.stop.cancel();
    assert!(within(watch.frame()).await.is_none(), "a watch ends at shutdown");
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_includes_the_backends_documents() {
    let cluster = Cluster::available().await;
    let index = cluster.wait_for("/openapi/v3", |index| index["paths"]["apis/sea.example/v1"].is_object()).await;
    let url = index["paths"]["apis/sea.example/v1"]["serverRelativeURL"].as_str().unwrap();
    assert_eq!(cluster.api.get(url, "").await.1["url"], format!("/openapi/v3{ROOT}?hash=1"));
    let v2 = cluster.wait_for("/openapi/v2", |v2| v2["definitions"]["Hat"].is_object()).await;
    assert!(v2["paths"][format!("{ROOT}/hats")].is_object() && v2["paths"]["/other"].is_null());
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_built_in_group_version_is_not_delegated() {
    let cluster = Cluster::available().await;
    cluster.api.create(API_SERVICES, &api_service("apps", cluster.backend.as_ref().unwrap())).await;
    cluster.wait_for_reason(&format!("{API_SERVICES}/v1.apps"), "BuiltinGroupVersion").await;
    assert_eq!(cluster.api.get("/apis/apps/v1/deployments", "").await.1["kind"], "DeploymentList");
    cluster.api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_api_service_that_becomes_local_is_available() {
    let cluster = Cluster::without_service().await;
    cluster.wait_for_reason(OWN, "ServiceNotFound").await;
    assert_eq!(cluster.api.patch(OWN, &json!({"spec": {"service": null, "caBundle": null}})).await.0, 200);
    assert_eq!(cluster.wait_for_reason(OWN, "Local").await["status"], "True");
    cluster.api.stop().await;
}
