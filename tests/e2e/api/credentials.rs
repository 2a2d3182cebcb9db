//! The credentials that a running cluster hands out: a person's kubeconfig, a bootstrap token and a token in a Secret.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use k8s_openapi::ByteString;
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};
use tricorn_e2e::{SingleServer, binary, run, until};
use tricorn_pki::{AlternativeNames, Subject, new_key, new_request};

const TIMEOUT: Duration = Duration::from_secs(60);
const CSRS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

/// A client with these credentials, in the format of a kubeconfig's user.
async fn client_with(server: &SingleServer, credentials: Value) -> kube::Client {
    let mut config = Kubeconfig::read_from(server.kubeconfig()).unwrap();
    config.auth_infos[0].auth_info = Some(serde_json::from_value::<AuthInfo>(credentials).unwrap());
    client_of(config).await
}

async fn client_of(config: Kubeconfig) -> kube::Client {
    kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await.unwrap().try_into().unwrap()
}

/// The response's body, or its status code.
async fn send(client: &kube::Client, method: &str, path: &str, body: Value) -> Result<Value, u16> {
    let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.request(request.body(body).unwrap()).await {
        Err(kube::Error::Api(status)) => Err(status.code),
        response => Ok(response.unwrap()),
    }
}

async fn whoami(client: &kube::Client) -> Result<Value, u16> {
    let review = send(client, "POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await?;
    Ok(json!([review["status"]["userInfo"]["username"], review["status"]["userInfo"]["groups"]]))
}

async fn bind(admin: &kube::Client, role: &str, group: &str) {
    let binding = json!({
        "metadata": {"generateName": "test-"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "Group", "name": group}],
    });
    send(admin, "POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await.unwrap();
}

/// Waits until the object at `path` has a value at `pointer`.
async fn wait_for(client: &kube::Client, path: &str, pointer: &str) -> Value {
    until(pointer, TIMEOUT, async || send(client, "GET", path, Value::Null).await?.pointer(pointer).cloned().ok_or(404u16)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn people_nodes_and_service_accounts_get_credentials_with_only_their_own_rights() {
    let server = SingleServer::start().await;
    let admin = server.client().await;
    a_person_gets_a_kubeconfig(&server, &admin).await;
    a_bootstrap_token_gets_a_node_certificate_but_cannot_join(&server, &admin).await;
    a_secret_gets_a_token_that_ends_with_it(&server, &admin).await;
}

async fn a_person_gets_a_kubeconfig(server: &SingleServer, admin: &kube::Client) {
    let (own, alices) = (server.kubeconfig(), server.scratch("alice"));
    let issue = async |with, flags: &str| {
        let arguments: Vec<&str> = ["kubeconfig"].into_iter().chain(flags.split_whitespace()).collect();
        run(binary(), &arguments, &[("KUBECONFIG", with)]).await
    };
    assert_eq!(issue(&own, "").await.ok().trim(), std::fs::read_to_string(&own).unwrap().trim());
    let flags = format!("--user alice --group a --group b --group c --ttl 8h --output-file {}", alices.display());
    let issued = issue(&own, &flags).await;
    assert!(issued.err.contains("tricorn certs revoke") && issued.err.contains("no rights until"), "{}", issued.err);
    issued.ok();
    assert_eq!(std::fs::metadata(&alices).unwrap().permissions().mode() & 0o777, 0o600);

    let alice = client_of(Kubeconfig::read_from(&alices).unwrap()).await;
    assert_eq!(whoami(&alice).await, Ok(json!(["alice", ["a", "b", "c", "system:authenticated"]])));
    assert_eq!(send(&alice, "GET", "/api/v1/pods", Value::Null).await, Err(403));
    bind(admin, "view", "c").await;
    until("alice may list pods", TIMEOUT, async || send(&alice, "GET", "/api/v1/pods", Value::Null).await).await;

    issue(&own, &flags).await.fails(1, &["exists"]);
    issue(&alices, "--user bob").await.fails(1, &["issue a certificate for bob", "forbidden"]);
    issue(&own, "--user bob --group system:masters").await.fails(2, &["cluster-admin"]);
    issue(&own, "--user bob --group tricorn:joiners:server").await.fails(1, &["reserved for join tokens"]);
    issue(&own, "--user kube-apiserver-kubelet-client").await.fails(1, &["reserved for the API servers"]);
    assert_eq!(send(admin, "GET", CSRS, Value::Null).await.unwrap()["items"], json!([]));
}

async fn a_bootstrap_token_gets_a_node_certificate_but_cannot_join(server: &SingleServer, admin: &kube::Client) {
    let data = json!({"token-id": "abc123", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abc123"}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
    send(admin, "POST", "/api/v1/namespaces/kube-system/secrets", secret).await.unwrap();
    let joiner = client_with(server, json!({"token": "abc123.0123456789abcdef"})).await;
    assert_eq!(whoami(&joiner).await, Ok(json!(["system:bootstrap:abc123", ["system:bootstrappers", "system:authenticated"]])));

    bind(admin, "system:certificates.k8s.io:certificatesigningrequests:nodeclient", "system:bootstrappers").await;
    bind(admin, "system:node-bootstrapper", "system:bootstrappers").await;
    let subject = Subject { common_name: "system:node:w1".into(), organizations: vec!["system:nodes".into()] };
    let [key, request] =
        <[String; 2]>::from(new_request(&subject, &AlternativeNames::default()).unwrap()).map(|pem| ByteString(pem.into()));
    let spec = json!({"signerName": "kubernetes.io/kube-apiserver-client-kubelet", "usages": ["digital signature", "client auth"], "request": request});
    until("the request is created", TIMEOUT, async || send(&joiner, "POST", CSRS, json!({"metadata": {"name": "w1"}, "spec": spec})).await)
        .await;
    let certificate = wait_for(&joiner, &format!("{CSRS}/w1"), "/status/certificate").await;
    let node = client_with(server, json!({"client-certificate-data": certificate, "client-key-data": key})).await;
    assert_eq!(whoami(&node).await, Ok(json!(["system:node:w1", ["system:nodes", "system:authenticated"]])));

    let key = new_key().unwrap().1;
    let as_agent = json!({"name": "w1", "address": "192.0.2.1", "node_key": key, "serving_key": key, "proxy_key": key});
    let as_server = json!({"name": "w1", "peer_url": "https://127.0.0.1:1"});
    for client in [&joiner, &node] {
        assert_eq!(send(client, "POST", "/tricorn/v1/join/agent", as_agent.clone()).await, Err(403));
        assert_eq!(send(client, "POST", "/tricorn/v1/join/server", as_server.clone()).await, Err(403));
    }
}

async fn a_secret_gets_a_token_that_ends_with_it(server: &SingleServer, admin: &kube::Client) {
    let (secrets, path) = ("/api/v1/namespaces/default/secrets", "/api/v1/namespaces/default/secrets/robot");
    send(admin, "POST", "/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "robot"}})).await.unwrap();
    let metadata = json!({"name": "robot", "annotations": {"kubernetes.io/service-account.name": "robot"}});
    send(admin, "POST", secrets, json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"})).await.unwrap();
    let token: ByteString = serde_json::from_value(wait_for(admin, path, "/data/token").await).unwrap();
    let robot = client_with(server, json!({"token": String::from_utf8(token.0).unwrap()})).await;
    assert_eq!(whoami(&robot).await.unwrap()[0], "system:serviceaccount:default:robot");
    wait_for(admin, path, "/metadata/labels/kubernetes.io~1legacy-token-last-used").await;

    send(admin, "DELETE", path, Value::Null).await.unwrap();
    until("the token is refused", TIMEOUT, async || (whoami(&robot).await == Err(401)).then_some(()).ok_or("accepted")).await;
}
