//! Auditing through its flags. What an event says is compared with upstream's in `python/upstream/chain.py`.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{Api, PostParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tricorn_e2e::{LoneServer, run, within};

const SOON: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_hears_of_clients_and_controllers_up_to_the_servers_end() {
    let (tell, mut heard) = watch::channel(Vec::<Value>::new());
    let receive =
        async move |axum::Json(list): axum::Json<Value>| tell.send_modify(|all| all.extend(list["items"].as_array().unwrap().clone()));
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
    let server = LoneServer::with(&flags.each_ref().map(String::as_str)).await;
    let mut hears = async |pointer: &str, text: &str| {
        let is_it = |event: &Value| event["stage"] == "ResponseComplete" && event.pointer(pointer).is_some_and(|found| found == text);
        drop(within(text, SOON, heard.wait_for(|all| all.iter().any(is_it))).await.unwrap());
    };
    hears("/user/username", "system:kube-controller-manager").await;

    let client = server.client().await;
    let ask = async |path: &str| client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await;
    let (own, last) = ("/tricorn/v1/nothing", "/debug/api_priority_and_fairness/dump_priority_levels");
    assert!(ask(own).await.is_err());
    hears("/requestURI", own).await;
    // A batch has just left, and the next one would gather for longer than the server takes to end.
    assert!(ask(last).await.unwrap().contains("\nglobal-default, "));
    run("kill", &[server.pid().to_string()], &[]).await.ok();
    hears("/requestURI", last).await;
}

/// Has a server that is started with `keeping` write so many large events into the folder `logs` of `dir`; two of them fill a file.
async fn fill_logs(dir: &Path, keeping: &str, events: usize) {
    let (policy, logs) = (dir.join("policy"), dir.join("logs"));
    let rule = json!({"level": "Request", "verbs": ["create"], "resources": [{"resources": ["configmaps"]}], "namespaces": ["default"]});
    std::fs::write(&policy, json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}).to_string()).unwrap();
    let files = [format!("--audit-policy-file={}", policy.display()), format!("--audit-log-path={}/audit.log", logs.display())];
    let server = LoneServer::with(&[&files[0], &files[1], "--audit-log-maxsize=1", keeping]).await;
    let maps = Api::<ConfigMap>::default_namespaced(server.client().await);
    for number in 0..events {
        let map = json!({"metadata": {"name": format!("map-{number}")}, "data": {"a": "x".repeat(400 << 10)}});
        maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_are_kept_for_so_many_days() {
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
async fn a_full_log_is_put_aside_and_only_so_many_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    fill_logs(dir.path(), "--audit-log-maxbackup=2", 8).await;
    let mut files: Vec<_> = std::fs::read_dir(dir.path().join("logs")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let told = |file| {
        let text = std::fs::read_to_string(file).unwrap();
        (0..8).filter(|number| text.contains(&format!("\"map-{number}\""))).collect::<Vec<_>>()
    };
    assert_eq!(files.iter().map(told).collect::<Vec<_>>(), [[2, 3], [4, 5], [6, 7]]);
}
