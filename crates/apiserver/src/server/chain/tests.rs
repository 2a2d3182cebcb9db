#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{TestApi, within};
use http::Method;
use serde_json::json;

/// A large response holds a permit and memory until it is read.
#[tokio::test]
async fn anonymous_clients_get_short_responses_to_long_requests() {
    let (api, long) = (TestApi::start().await, "%5C".repeat(20_000));
    for (request, code) in [
        (Request::get(format!("/livez?verbose&exclude={long}")), 200),
        (Request::get(format!("/livez?verbose{}", "&exclude=a".repeat(6000))), 200),
        (Request::get(format!("/api/v1/nodes/{long}")), 403),
        (Request::get(format!("/api?timeout={long}")), 400),
        (Request::get("/api").header("impersonate-user", &long), 403),
    ] {
        let response = api.request_as(tricorn_meta::UserInfo::anonymous(), request, Body::empty()).await;
        assert_eq!(response.status(), code);
        assert!(axum::body::to_bytes(response.into_body(), 10_000).await.is_ok(), "{code}");
    }
    api.stop().await;
}

/// As upstream, a collection deletion is never authorized by name.
#[tokio::test]
async fn resource_names_authorize_lists_and_watches_that_select_that_name() {
    let api = TestApi::start().await;
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["a"], "verbs": ["*"]}]));
    for (method, query, code) in [
        (Method::GET, "fieldSelector=metadata.name%3Da", 200),
        (Method::GET, "fieldSelector=metadata.name%3Da&watch=true", 200),
        (Method::GET, "fieldSelector=metadata.name%3Db", 403),
        (Method::GET, "fieldSelector=metadata.name!%3Da", 403),
        (Method::DELETE, "fieldSelector=metadata.name%3Da", 403),
    ] {
        let uri = format!("/api/v1/namespaces/default/configmaps?{query}");
        let response = api.as_eve(Request::builder().method(&method).uri(uri), Body::empty()).await;
        assert_eq!(response.status().as_u16(), code, "{method} {query}");
    }
    api.stop().await;
}

#[tokio::test]
async fn create_on_update_needs_the_create_verb() {
    let api = TestApi::start().await;
    let applied = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}"#;
    let put = r#"{"metadata": {"name": "a"}}"#;
    for (verbs, code) in [(vec!["get", "patch", "update"], 403), (vec!["get", "patch", "update", "create"], 201)] {
        api.allow_eve(&json!([{"apiGroups": ["", "coordination.k8s.io"], "resources": ["configmaps", "leases"], "verbs": verbs}]));
        for (method, path, media, body) in [
            (Method::PATCH, "/api/v1/namespaces/default/configmaps/a?fieldManager=m", "application/apply-patch+yaml", applied),
            (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/default/leases/a", "application/json", put),
        ] {
            let request = Request::builder().method(&method).uri(path).header(http::header::CONTENT_TYPE, media);
            let response = api.as_eve(request, body).await;
            assert_eq!(response.status().as_u16(), code, "{method} {path} with the verbs {verbs:?}");
        }
    }
    api.stop().await;
}

#[tokio::test]
async fn responses_are_not_cacheable_by_default() {
    let api = TestApi::start().await;
    for (path, accept, expected) in [
        ("/livez", "", "no-cache, private"),
        ("/nothing", "", "no-cache, private"),
        ("/api/v1/namespaces", "", "no-cache, private"),
        ("/apis", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList", "public"),
    ] {
        let response = api.request(Request::builder().uri(path).header(http::header::ACCEPT, accept), Body::empty()).await;
        assert_eq!(response.headers()[CACHE_CONTROL], expected, "{path}");
    }
    api.stop().await;
}

#[tokio::test]
async fn a_request_ends_at_its_timeout() {
    let api = TestApi::start().await;
    for (timeout, expected) in [("20ms", 504), ("soon", 400)] {
        let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
        let request = Request::builder().method(Method::POST).uri(format!("/api/v1/namespaces?timeout={timeout}"));
        assert_eq!(api.request(request, endless).await.status().as_u16(), expected, "{timeout}");
    }
    api.stop().await;
}

/// Extra routes authorize only after reading the body, so any client can send one.
#[tokio::test]
async fn extra_routes_time_out_too() {
    let api = TestApi::start().await;
    let mut other = api.another_server();
    Arc::get_mut(&mut other.server).unwrap().config.extra_routes = axum::Router::new().fallback(|_: bytes::Bytes| async {});
    let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
    let response = other.request(Request::post(format!("{EXTRA_ROUTES_PREFIX}v1/any?timeout=20ms")), endless).await;
    assert_eq!(response.status().as_u16(), 504);
    other.server.storage.registry.shutdown().await;
    api.stop().await;
}

/// Each new label value would take memory forever.
#[tokio::test]
async fn unknown_resources_do_not_become_metric_labels() {
    let api = TestApi::start().await;
    let anonymous = Arc::new(UserInfo::anonymous());
    for (method, path) in [
        ("GET", "/apis/strange.example.org/v1/pods"),
        ("GET", "/api/strange/pods"),
        ("GET", "/api/v1/strange"),
        ("GET", "/api/v1/namespaces/default/pods/a/strange"),
        ("STRANGE", "/version"),
        ("DELETE", "/api/v1/namespaces/default/pods/a"),
    ] {
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let response = within(handle(api.server.clone(), request, Caller::Local { user: anonymous.clone(), fence: None })).await;
        assert_eq!(response.status().as_u16(), 403, "{method} {path}");
    }
    let text = api.server.render_metrics().unwrap();
    assert!(!text.to_lowercase().contains("strange") && text.contains("\"DELETE\"") && text.contains("\"pods\""), "{text}");
    api.stop().await;
}

#[tokio::test]
async fn a_request_that_is_dropped_is_no_longer_counted() {
    let api = TestApi::start().await;
    let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
    let request = Request::post("/api/v1/namespaces").body(endless).unwrap();
    let admin = Arc::new(UserInfo::new("admin", ["system:masters"]));
    let response = handle(api.server.clone(), request, Caller::Local { user: admin, fence: None }).now_or_never();
    assert!(response.is_none());
    assert!(api.server.render_metrics().unwrap().contains("{request_kind=\"mutating\"} 0"));
    api.stop().await;
}

#[tokio::test]
async fn only_allowed_origins_get_cors_headers() {
    let api = TestApi::with(|config| config.cors_allowed_origins = vec![r"//shop\.example(:|$)".parse().unwrap()]).await;
    for (origin, is_allowed) in [("https://shop.example:8443", true), ("https://shop.example.evil", false)] {
        for (method, code) in [(Method::OPTIONS, if is_allowed { 204 } else { 403 }), (Method::GET, 403)] {
            let response = api.as_eve(Request::builder().method(method).uri("/api/v1/pods").header("origin", origin), "").await;
            let allowed = response.headers().get("access-control-allow-origin").map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), allowed), (code, is_allowed.then_some(origin)));
        }
    }
    api.stop().await;
}

#[tokio::test]
async fn a_panic_fails_only_its_own_request() {
    let api = TestApi::start().await;
    let fatal = futures::stream::poll_fn(|_| -> std::task::Poll<Option<std::io::Result<&'static str>>> { panic!("on purpose") });
    let response = api.request(Request::post("/api/v1/namespaces").header(AUDIT_ID, "mine"), Body::from_stream(fatal)).await;
    assert_eq!((response.status().as_u16(), response.headers()[AUDIT_ID].as_bytes()), (500, &b"mine"[..]));
    let next = api.request(Request::get("/api/v1/namespaces"), "").await;
    assert_eq!((next.status().as_u16(), next.headers()[AUDIT_ID].len()), (200, 36));
    api.stop().await;
}

#[tokio::test]
async fn a_large_error_response_holds_its_permit_until_it_is_read() {
    let api = TestApi::with(|config| (config.priority_and_fairness, config.max_mutating_requests) = (false, 1)).await;
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["*"]}]));
    let ask = || api.as_eve(Request::post("/api/v1/namespaces"), json!({"kind": "x".repeat(200_000)}).to_string());
    let unread = ask().await;
    assert_eq!((unread.status().as_u16(), ask().await.status().as_u16()), (400, 429));
    drop(unread);
    assert_eq!(ask().await.status(), 400);
    api.stop().await;
}

#[tokio::test]
async fn max_in_flight_limits_return_429_with_retry_after() {
    let api = TestApi::with(|config| config.priority_and_fairness = false).await;
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["*"]}]));
    let post = || Request::post("/api/v1/namespaces?dryRun=All");
    let endless = || Body::from_stream(futures::stream::pending::<std::io::Result<&'static str>>());
    let mut slow: Vec<_> = (0..api.server.config.max_mutating_requests).map(|_| Box::pin(api.as_eve(post(), endless()))).collect();
    assert!(slow.iter_mut().all(|request| request.now_or_never().is_none()));
    let object = r#"{"metadata": {"name": "a"}}"#;
    let refused = api.as_eve(post(), object).await;
    assert_eq!((refused.status().as_u16(), refused.headers()["retry-after"].as_bytes()), (429, &b"1"[..]));
    assert_eq!(api.as_eve(Request::get("/api/v1/namespaces"), "").await.status(), 200, "reads have their own limit");
    assert_eq!(api.request(post(), object).await.status(), 201, "superusers are exempt");
    drop(slow);
    assert_eq!(api.as_eve(post(), object).await.status(), 201);
    api.stop().await;
}

#[tokio::test]
async fn random_paths_options_and_accept_headers_cause_no_server_error() {
    use rand::seq::IteratorRandom;
    use rand::{RngExt, SeedableRng};
    let api = TestApi::start().await;
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut some = |words: &'static str, counts: std::ops::RangeInclusive<usize>| -> String {
        (0..rng.random_range(counts)).map(|_| words.split_whitespace().choose(&mut rng).unwrap()).collect()
    };
    let mut codes = std::collections::BTreeSet::new();
    for _ in 0..4000 {
        let root = some("/api/v1/namespaces /api/v1/namespaces/default/pods /api/v1/watch /apis/apps/v1 /apis /livez /", 1..=1);
        let path =
            some("/default /pods /deployments /namespaces /status /scale /proxy /log /watch / /.. /%2F /%00 /%ff /%C3%A9 % :", 0..=3);
        let query = some(
            "&limit= &continue= &watch= &labelSelector= &fieldSelector= &timeoutSeconds= &includeObject= &pretty= 1 - e30 %ff = ! ( %5C 9223372036854775807",
            0..=5,
        );
        let accept = some(
            "application/json application/vnd.kubernetes.protobuf application/cbor */* ;as=Table;g=meta.k8s.io;v=v1 ;as= ;q= NaN 0.5 , ; / \" é",
            0..=3,
        );
        let uri = format!("{root}{path}?{query}");
        let code = api.request(Request::get(&uri).header("accept", accept.as_bytes()), "").await.status().as_u16();
        assert!(code < 500, "{code}: {uri} for {accept}");
        codes.insert(code);
    }
    assert!([200, 400, 404, 406].iter().all(|code| codes.contains(code)), "{codes:?}");
    api.stop().await;
}
