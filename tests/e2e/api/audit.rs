//! Audit logging through the server's flags. `python/upstream/chain.py` compares the events' contents with upstream's.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{Api, PostParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tricorn_e2e::{SingleServer, run, within};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn webhook_receives_client_and_controller_events_until_shutdown() {
    let (sender, mut received) = watch::channel(Vec::<Value>::new());
    let receive =
        async move |axum::Json(list): axum::Json<Value>| sender.send_modify(|all| all.extend(list["items"].as_array().unwrap().clone()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let kubeconfig = json!({
        "clusters": [{"name": "a", "cluster": {"server": format!("http://{}/events", listener.local_addr().unwrap())}}],
        "contexts": [{"name": "a", "context": {"cluster": "a"}}], "current-context": "a",
    });
    let receiver = axum::serve(listener, axum::Router::new().route("/events", axum::routing::post(receive)));
    let _receiver = AbortOnDropHandle::new(tokio::spawn(receiver.into_future()));
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]});
    let dir = tempfile::tempdir().unwrap();
    let flags = [("audit-webhook-config-file", kubeconfig), ("audit-policy-file", policy)].map(|(flag, text)| {
        std::fs::write(dir.path().join(flag), text.to_string()).unwrap();
        format!("--{flag}={}", dir.path().join(flag).display())
    });
    let server = SingleServer::with(&flags.each_ref().map(String::as_str)).await;
    let mut expect_event = async |pointer: &str, text: &str| {
        let is_it = |event: &Value| event["stage"] == "ResponseComplete" && event.pointer(pointer).is_some_and(|found| found == text);
        drop(within(text, TIMEOUT, received.wait_for(|all| all.iter().any(is_it))).await.unwrap());
    };
    expect_event("/user/username", "system:kube-controller-manager").await;

    let client = server.client().await;
    let get = async |path: &str| client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await;
    let (own, last) = ("/tricorn/v1/nothing", "/debug/api_priority_and_fairness/dump_priority_levels");
    assert!(get(own).await.is_err());
    expect_event("/requestURI", own).await;
    // A batch was just sent, so the next one is delivered only if the shutdown flushes it.
    assert!(get(last).await.unwrap().contains("\nglobal-default, "));
    run("kill", &[server.pid().to_string()], &[]).await.ok();
    expect_event("/requestURI", last).await;
}

/// Starts a server with the `retention` flag and writes `events` large events to `dir/logs`. Two events fill a file.
async fn fill_logs(dir: &Path, retention: &str, events: usize) {
    let (policy, logs) = (dir.join("policy"), dir.join("logs"));
    let rule = json!({"level": "Request", "verbs": ["create"], "resources": [{"resources": ["configmaps"]}], "namespaces": ["default"]});
    std::fs::write(&policy, json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}).to_string()).unwrap();
    let files = [format!("--audit-policy-file={}", policy.display()), format!("--audit-log-path={}/audit.log", logs.display())];
    let server = SingleServer::with(&[&files[0], &files[1], "--audit-log-maxsize=1", retention]).await;
    let maps = Api::<ConfigMap>::default_namespaced(server.client().await);
    for number in 0..events {
        let map = json!({"metadata": {"name": format!("map-{number}")}, "data": {"a": "x".repeat(400 << 10)}});
        maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_older_than_maxage_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("logs")).unwrap();
    let earlier = [47, 49].map(|hours| {
        let time = Timestamp::now() - SignedDuration::from_hours(hours);
        let file = dir.path().join(time.strftime("logs/audit-%Y-%m-%dT%H-%M-%S.000.log").to_string());
        std::fs::write(&file, "").unwrap();
        file
    });
    fill_logs(dir.path(), "--audit-log-maxage=2", 3).await;
    assert_eq!(earlier.map(|file| file.exists()), [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_log_is_rotated_and_maxbackup_is_respected() {
    let dir = tempfile::tempdir().unwrap();
    fill_logs(dir.path(), "--audit-log-maxbackup=2", 8).await;
    let mut files: Vec<_> = std::fs::read_dir(dir.path().join("logs")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let event_numbers = |file| {
        let text = std::fs::read_to_string(file).unwrap();
        (0..8).filter(|number| text.contains(&format!("\"map-{number}\""))).collect::<Vec<_>>()
    };
    assert_eq!(files.iter().map(event_numbers).collect::<Vec<_>>(), [[2, 3], [4, 5], [6, 7]]);
}
