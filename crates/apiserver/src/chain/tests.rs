#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{World, within};
use http::Method;
use serde_json::json;

/// A long answer would keep one of the places for requests, or its room, for as long as it is not read.
#[tokio::test]
async fn strangers_get_short_answers_to_long_requests() {
    let (world, long) = (World::start().await, "%5C".repeat(20_000));
    for (request, code) in [
        (Request::get(format!("/livez?verbose&exclude={long}")), 200),
        (Request::get(format!("/livez?verbose{}", "&exclude=a".repeat(6000))), 200),
        (Request::get(format!("/api/v1/nodes/{long}")), 403),
        (Request::get(format!("/api?timeout={long}")), 400),
        (Request::get("/api").header("impersonate-user", &long), 403),
    ] {
        let answer = world.ask(tricorn_meta::UserInfo::anonymous(), request, Body::empty()).await;
        assert_eq!(answer.status(), code);
        assert!(axum::body::to_bytes(answer.into_body(), 10_000).await.is_ok(), "{code}");
    }
    world.stop().await;
}

/// A deletion of many is never about one, as upstream has it.
#[tokio::test]
async fn who_may_read_one_object_may_list_and_watch_it_by_its_name() {
    let world = World::start().await;
    world.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["a"], "verbs": ["*"]}]));
    for (method, query, code) in [
        (Method::GET, "fieldSelector=metadata.name%3Da", 200),
        (Method::GET, "fieldSelector=metadata.name%3Da&watch=true", 200),
        (Method::GET, "fieldSelector=metadata.name%3Db", 403),
        (Method::GET, "fieldSelector=metadata.name!%3Da", 403),
        (Method::DELETE, "fieldSelector=metadata.name%3Da", 403),
    ] {
        let uri = format!("/api/v1/namespaces/default/configmaps?{query}");
        let answer = world.eve(Request::builder().method(&method).uri(uri), Body::empty()).await;
        assert_eq!(answer.status().as_u16(), code, "{method} {query}");
    }
    world.stop().await;
}

#[tokio::test]
async fn who_may_change_what_is_there_may_not_make_it() {
    let world = World::start().await;
    let applied = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}"#;
    let put = r#"{"metadata": {"name": "a"}}"#;
    for (verbs, code) in [(vec!["get", "patch", "update"], 403), (vec!["get", "patch", "update", "create"], 201)] {
        world.allow_eve(&json!([{"apiGroups": ["", "coordination.k8s.io"], "resources": ["configmaps", "leases"], "verbs": verbs}]));
        for (method, path, media, body) in [
            (Method::PATCH, "/api/v1/namespaces/default/configmaps/a?fieldManager=m", "application/apply-patch+yaml", applied),
            (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/default/leases/a", "application/json", put),
        ] {
            let request = Request::builder().method(&method).uri(path).header(http::header::CONTENT_TYPE, media);
            let answer = world.eve(request, body).await;
            assert_eq!(answer.status().as_u16(), code, "{method} {path} by who may {verbs:?}");
        }
    }
    world.stop().await;
}

#[tokio::test]
async fn no_answer_is_kept_by_others_unless_it_says_so() {
    let world = World::start().await;
    for (path, accept, expected) in [
        ("/livez", "", "no-cache, private"),
        ("/nothing", "", "no-cache, private"),
        ("/api/v1/namespaces", "", "no-cache, private"),
        ("/apis", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList", "public"),
    ] {
        let answer = world.request(Request::builder().uri(path).header(http::header::ACCEPT, accept), Body::empty()).await;
        assert_eq!(answer.headers()[CACHE_CONTROL], expected, "{path}");
    }
    world.stop().await;
}

#[tokio::test]
async fn a_request_ends_when_its_client_no_longer_waits() {
    let world = World::start().await;
    for (timeout, expected) in [("20ms", 504), ("soon", 400)] {
        let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
        let request = Request::builder().method(Method::POST).uri(format!("/api/v1/namespaces?timeout={timeout}"));
        assert_eq!(world.request(request, endless).await.status().as_u16(), expected, "{timeout}");
    }
    world.stop().await;
}

/// Anybody may send one there: its routes know only later who may.
#[tokio::test]
async fn a_body_that_does_not_end_keeps_no_place_on_other_routes_either() {
    let world = World::start().await;
    let mut other = world.another_server();
    Arc::get_mut(&mut other.server).unwrap().config.extra_routes = axum::Router::new().fallback(|_: bytes::Bytes| async {});
    let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
    let answer = other.request(Request::post(format!("{OWN_ROUTES}v1/any?timeout=20ms")), endless).await;
    assert_eq!(answer.status().as_u16(), 504);
    other.server.registry.shutdown().await;
    world.stop().await;
}

/// Who asked for ever new names left the server less memory with each.
#[tokio::test]
async fn what_is_not_served_is_counted_without_its_name() {
    let world = World::start().await;
    let nobody = Arc::new(UserInfo::anonymous());
    for (method, path) in [
        ("GET", "/apis/strange.example.org/v1/pods"),
        ("GET", "/api/strange/pods"),
        ("GET", "/api/v1/strange"),
        ("GET", "/api/v1/namespaces/default/pods/a/strange"),
        ("STRANGE", "/version"),
        ("DELETE", "/api/v1/namespaces/default/pods/a"),
    ] {
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let answer = within(handle(world.server.clone(), request, Caller::Local { user: nobody.clone(), fence: None })).await;
        assert_eq!(answer.status().as_u16(), 403, "{method} {path}");
    }
    let text = crate::metrics::all(&world.server).unwrap();
    assert!(!text.to_lowercase().contains("strange") && text.contains("\"DELETE\"") && text.contains("\"pods\""), "{text}");
    world.stop().await;
}

#[tokio::test]
async fn a_request_that_is_dropped_is_no_longer_counted() {
    let world = World::start().await;
    let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
    let request = Request::post("/api/v1/namespaces").body(endless).unwrap();
    let admin = Arc::new(UserInfo::new("admin", ["system:masters"]));
    let answer = handle(world.server.clone(), request, Caller::Local { user: admin, fence: None }).now_or_never();
    assert!(answer.is_none());
    assert!(crate::metrics::all(&world.server).unwrap().contains("{request_kind=\"mutating\"} 0"));
    world.stop().await;
}

#[tokio::test]
async fn pages_of_allowed_origins_alone_see_answers() {
    let world = World::with(|config| config.cors_allowed_origins = vec![r"//shop\.example(:|$)".parse().unwrap()]).await;
    for (origin, is_allowed) in [("https://shop.example:8443", true), ("https://shop.example.evil", false)] {
        for (method, code) in [(Method::OPTIONS, if is_allowed { 204 } else { 403 }), (Method::GET, 403)] {
            let answer = world.eve(Request::builder().method(method).uri("/api/v1/pods").header("origin", origin), "").await;
            let allowed = answer.headers().get("access-control-allow-origin").map(|value| value.to_str().unwrap());
            assert_eq!((answer.status().as_u16(), allowed), (code, is_allowed.then_some(origin)));
        }
    }
    world.stop().await;
}

#[test]
fn warnings_are_quoted() {
    assert_eq!(warning("unknown field \"spec.a\"\n", MAX_WARNING_BYTES).unwrap(), r#"299 - "unknown field \"spec.a\"""#);
}

#[tokio::test]
async fn a_panic_costs_one_answer() {
    let world = World::start().await;
    let fatal = futures::stream::poll_fn(|_| -> std::task::Poll<Option<std::io::Result<&'static str>>> { panic!("on purpose") });
    let answer = world.request(Request::post("/api/v1/namespaces").header(AUDIT_ID, "mine"), Body::from_stream(fatal)).await;
    assert_eq!((answer.status().as_u16(), answer.headers()[AUDIT_ID].as_bytes()), (500, &b"mine"[..]));
    let next = world.request(Request::get("/api/v1/namespaces"), "").await;
    assert_eq!((next.status().as_u16(), next.headers()[AUDIT_ID].len()), (200, 36));
    world.stop().await;
}

#[tokio::test]
async fn a_long_refusal_keeps_its_place_until_it_is_taken() {
    let world = World::with(|config| (config.priority_and_fairness, config.max_mutating_requests) = (false, 1)).await;
    world.allow_eve(&json!([{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["*"]}]));
    let ask = || world.eve(Request::post("/api/v1/namespaces"), json!({"kind": "x".repeat(200_000)}).to_string());
    let untaken = ask().await;
    assert_eq!((untaken.status().as_u16(), ask().await.status().as_u16()), (400, 429));
    drop(untaken);
    assert_eq!(ask().await.status(), 400);
    world.stop().await;
}

#[tokio::test]
async fn without_priority_and_fairness_who_finds_all_places_taken_is_told_when_to_come_back() {
    let world = World::with(|config| config.priority_and_fairness = false).await;
    world.allow_eve(&json!([{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["*"]}]));
    let post = || Request::post("/api/v1/namespaces?dryRun=All");
    let endless = || Body::from_stream(futures::stream::pending::<std::io::Result<&'static str>>());
    let mut slow: Vec<_> = (0..world.server.config.max_mutating_requests).map(|_| Box::pin(world.eve(post(), endless()))).collect();
    assert!(slow.iter_mut().all(|request| request.now_or_never().is_none()));
    let object = r#"{"metadata": {"name": "a"}}"#;
    let refused = world.eve(post(), object).await;
    assert_eq!((refused.status().as_u16(), refused.headers()["retry-after"].as_bytes()), (429, &b"1"[..]));
    assert_eq!(world.eve(Request::get("/api/v1/namespaces"), "").await.status(), 200, "readers have places of their own");
    assert_eq!(world.request(post(), object).await.status(), 201, "superusers need none");
    drop(slow);
    assert_eq!(world.eve(post(), object).await.status(), 201);
    world.stop().await;
}

#[tokio::test]
async fn paths_options_and_wishes_by_chance_are_no_error_of_the_servers() {
    use rand::seq::IteratorRandom;
    use rand::{RngExt, SeedableRng};
    let world = World::start().await;
    let mut dice = rand::rngs::StdRng::seed_from_u64(1);
    let mut some = |words: &'static str, counts: std::ops::RangeInclusive<usize>| -> String {
        (0..dice.random_range(counts)).map(|_| words.split_whitespace().choose(&mut dice).unwrap()).collect()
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
        let code = world.request(Request::get(&uri).header("accept", accept.as_bytes()), "").await.status().as_u16();
        assert!(code < 500, "{code}: {uri} for {accept}");
        codes.insert(code);
    }
    assert!([200, 400, 404, 406].iter().all(|code| codes.contains(code)), "{codes:?}");
    world.stop().await;
}
