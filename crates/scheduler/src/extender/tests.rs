//! The scheduler against extenders that listen on loopback.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tricorn_pki::{Authorities, Authority, ClientAuth, Profile, RotatingIdentity, server_config};

use super::*;
use crate::scheduler::{Action, Outcome};
use crate::testing::{Driver, config, info, node, on, pod, with};

/// Takes the path and the request. Null stands for the status 500.
type Handler = fn(&str, &Value) -> Value;

async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin, handler: Handler) {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let answer = handler(head.uri.path(), &serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap());
        Ok::<_, Infallible>(Response::builder().status(if answer.is_null() { 500 } else { 200 }).body(answer.to_string()).unwrap())
    });
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

/// Returns the `urlPrefix` of an extender that runs until the test ends.
async fn serve(tls: Option<TlsAcceptor>, handler: Handler) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("{}://{}/x/", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            match &tls {
                None => drop(tokio::spawn(serve_connection(stream, handler))),
                Some(tls) => drop(tls.accept(stream).await.map(|stream| tokio::spawn(serve_connection(stream, handler)))),
            }
        }
    });
    url
}

async fn extender(fields: Value, handler: Handler) -> Value {
    json!({"extenders": [with(fields, "/urlPrefix", json!(serve(None, handler).await))]})
}

async fn outcome(fields: Value, objects: impl IntoIterator<Item = Value>) -> String {
    Driver::configured(fields, objects).run_with_extenders().await.join("\n")
}

fn filter() -> Value {
    json!({"filterVerb": "filter", "nodeCacheCapable": true})
}

fn with_gpu(pod: Value) -> Value {
    with(pod, "/spec/containers", json!([{"name": "a", "resources": {"requests": {"a.io/gpu": "1"}}}]))
}

#[tokio::test]
async fn nodes_are_filtered_by_object_or_by_name() {
    let by_object = extender(json!({"filterVerb": "filter"}), |path, request| {
        assert_eq!((path, &request["Pod"]["metadata"]["name"]), ("/x/filter", &json!("p")));
        json!({"Nodes": {"items": [request["Nodes"]["items"][1]]}})
    });
    assert_eq!(outcome(by_object.await, [pod("p", 0, "1")]).await, "p: bind w2");
    let by_name = extender(filter(), |_, request| json!({"nodenames": [request["NodeNames"][1]]}));
    assert_eq!(outcome(by_name.await, [pod("p", 0, "1")]).await, "p: bind w2");
}

#[tokio::test]
async fn a_rejected_pod_shows_the_reasons_and_is_requeued_by_any_event() {
    let fields = extender(filter(), |_, _| json!({"FailedNodes": {"w1": "too warm"}, "FailedAndUnresolvableNodes": {"w2": "no GPU"}}));
    let mut driver = Driver::configured(fields.await, [pod("p", 0, "1")]);
    let lines = driver.run_with_extenders().await;
    assert!(lines[0].starts_with("p: 0/2 nodes are available: 1 no GPU, 1 too warm."), "{lines:?}");
    driver.apply(with(node("w1"), "/metadata/labels/cool", json!("yes")));
    driver.wait(1);
    assert_eq!(driver.run_with_extenders().await, lines);
}

#[tokio::test]
async fn scores_are_added_with_their_weight_and_a_failure_adds_none() {
    let objects = || [on("w2", pod("busy", 0, "3")), pod("p", 0, "1")];
    for (weight, expected) in [(1, "p: bind w1"), (10, "p: bind w2")] {
        let fields = extender(json!({"prioritizeVerb": "score", "weight": weight}), |_, _| json!([{"host": "w2", "score": 1}]));
        assert_eq!(outcome(fields.await, objects()).await, expected);
    }
    let failing = extender(json!({"prioritizeVerb": "score", "weight": 1}), |_, _| Value::Null);
    assert_eq!(outcome(failing.await, objects()).await, "p: bind w1");
}

#[tokio::test]
async fn a_failing_filter_fails_the_pod_unless_it_is_ignorable() {
    let cases: [(Handler, &str); 3] = [
        (|_, _| Value::Null, "/x/filter failed: it answered 500"),
        (|_, _| json!({"Error": "no database"}), "failed: no database"),
        (|_, _| json!({"NodeNames": ["w9"]}), "which it was not asked about"),
    ];
    for (handler, expected) in cases {
        let error = outcome(extender(filter(), handler).await, [pod("p", 0, "1")]).await;
        assert!(error.contains(expected), "{error}");
        assert_eq!(outcome(extender(with(filter(), "/ignorable", json!(true)), handler).await, [pod("p", 0, "1")]).await, "p: bind w1");
    }
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fields = json!({"urlPrefix": format!("http://{}", silent.local_addr().unwrap()), "filterVerb": "f", "httpTimeout": "20ms"});
    let error = outcome(json!({"extenders": [fields]}), [pod("p", 0, "1")]).await;
    assert!(error.contains("did not answer within 20ms"), "{error}");
}

#[tokio::test]
async fn other_pods_are_scheduled_while_the_extenders_are_asked_about_one_at_a_time() {
    let managed = with(filter(), "/managedResources", json!([{"name": "a.io/gpu", "ignoredByScheduler": true}]));
    let fields = extender(managed, |_, request| json!({"NodeNames": request["NodeNames"]}));
    let mut driver = Driver::configured(fields.await, [with_gpu(pod("a", 0, "0")), with_gpu(pod("b", 0, "0")), pod("plain", 0, "1")]);
    let Some((asked, Action::Ask(question))) = driver.next_action() else { panic!("a is first") };
    driver.expect(&["plain: bind w1"]);
    driver.delete(with_gpu(pod("a", 0, "0")));
    let answer = driver.config.extenders.ask(&asked, question).await.unwrap();
    driver.scheduler.finish(&asked, Outcome::Answered(answer), driver.now);
    assert_eq!(driver.run_with_extenders().await, ["b: bind w2"]);
}

#[tokio::test]
async fn a_node_that_filled_up_during_the_call_is_not_used_and_a_new_one_is_asked_about_later() {
    let fields = extender(filter(), |_, request| json!({"NodeNames": request["NodeNames"]}));
    let mut driver = Driver::configured(fields.await, [pod("p", 5, "4")]);
    let Some((asked, Action::Ask(question))) = driver.next_action() else { panic!("p needs the extender") };
    [on("w1", pod("a", 0, "1")), on("w2", pod("b", 0, "1")), node("w3")].into_iter().for_each(|object| driver.apply(object));
    let answer = driver.config.extenders.ask(&asked, question).await.unwrap();
    driver.scheduler.finish(&asked, Outcome::Answered(answer), driver.now);
    driver.expect(&["1 node(s) have not been checked by the extenders yet, 2 Insufficient cpu."]);
    driver.wait(1);
    assert_eq!(driver.run_with_extenders().await, ["p: bind w3"]);
}

#[tokio::test]
async fn an_extender_chooses_among_preemptions() {
    let cases: [(Handler, &str); 4] = [
        (|_, request| json!({"NodeNameToMetaVictims": request["NodeNameToMetaVictims"]}), "p: preempt cheap on w1"),
        (|_, request| json!({"NodeNameToMetaVictims": {"w2": request["NodeNameToMetaVictims"]["w2"]}}), "p: preempt dear on w2"),
        (|_, _| json!({}), "the extenders accepted no candidate node"),
        (|_, _| json!({"NodeNameToMetaVictims": {"w1": {"Pods": [{"UID": "dear"}]}}}), "its victim \"dear\" is not on"),
    ];
    for (handler, expected) in cases {
        let fields = extender(json!({"preemptVerb": "preempt", "nodeCacheCapable": true}), handler).await;
        let line = outcome(fields, [on("w1", pod("cheap", 0, "4")), on("w2", pod("dear", 5, "4")), pod("p", 10, "1")]).await;
        assert!(line.contains(expected), "{expected}: {line}");
    }
}

#[tokio::test]
async fn an_extender_binds_over_mutual_tls() {
    let (now, hour) = (SystemTime::now(), Duration::from_hours(1));
    let (ca, other_ca) = (Authority::create("ca", now, hour).unwrap(), Authority::create("other", now, hour).unwrap());
    let server = RotatingIdentity::new(&ca.issue(&Profile::server("s", vec!["extender".into()], hour), now).unwrap()).unwrap();
    let tls = server_config(server, &ClientAuth::Required(Authorities::new(ca.certificate_pem()).unwrap()), &[]).unwrap();
    let url = serve(Some(Arc::new(tls).into()), |_, request| {
        assert_eq!(*request, json!({"PodName": "p", "PodNamespace": "default", "PodUID": "p", "Node": "w1"}));
        json!({})
    })
    .await;
    let client = ca.issue(&Profile::client("scheduler", &[], hour), now).unwrap();
    let data = |pem: &str| json!(ByteString(pem.into()));
    let tls = json!({"serverName": "extender", "certData": data(&client.certificate_pem), "keyData": data(&client.key_pem)});
    for (field, value, is_bound) in [
        ("/caData", data(ca.certificate_pem()), true),
        ("/caData", data(other_ca.certificate_pem()), false),
        ("/insecure", json!(true), true),
    ] {
        let fields = json!({"urlPrefix": url, "bindVerb": "bind", "enableHTTPS": true, "tlsConfig": with(tls.clone(), field, value)});
        let result = config(json!({"extenders": [fields]})).unwrap().extenders.bind(&info(pod("p", 0, "1")), "w1").await;
        assert_eq!(result.as_ref().ok(), is_bound.then_some(&true), "{field}: {result:?}");
    }
}

#[test]
fn invalid_extenders_are_refused_with_their_path() {
    let https = |tls: Value| json!({"urlPrefix": "https://extender.invalid", "tlsConfig": tls});
    let http = |field: &str, value: Value| with(json!({"urlPrefix": "http://extender.invalid"}), field, value);
    for (fields, expected) in [
        (json!({"urlPrefix": "extender.invalid:80"}), "urlPrefix: must be a URL"),
        (json!({"urlPrefix": "http://user:swordfish@extender.invalid"}), "urlPrefix: must not have a user"),
        (http("/enableHTTPS", json!(true)), "urlPrefix: must start with https://"),
        (http("/enableHttps", json!(true)), "enableHttps: unknown field"),
        (http("/prioritizeVerb", json!("score")), "weight: must be greater than 0"),
        (http("/filterVerb", json!("a b")), "filterVerb: must be a path"),
        (http("/bindVerb", json!("bind")), "bindVerb: only one extender"),
        (http("/httpTimeout", json!("-1s")), "httpTimeout: must not be negative"),
        (http("/managedResources", json!([{"name": "cpu"}])), "managedResources[0].name: must be an extended resource"),
        (https(Value::Null), "tlsConfig.caFile: is required"),
        (https(json!({"caFile": "no-such-file.crt"})), "tlsConfig.caFile: failed to read no-such-file.crt"),
        (https(json!({"insecure": true, "keyData": "c3dvcmRmaXNo"})), "tlsConfig.certFile: is required"),
    ] {
        let error = config(json!({"extenders": [http("/bindVerb", json!("bind")), fields]})).unwrap_err();
        assert!(error.starts_with(&format!("extenders[1].{expected}")) && !error.contains("swordfish"), "{expected}: {error}");
    }
}
