//! Auditing through its flags. What an event says is compared with upstream's in `python/upstream/chain.py`.

use std::time::Duration;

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
