//! Encryption at rest, and `tricorn storage migrate`.

mod kms;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_bench::{EtcdCluster, KubeApiserver};
use tricorn_e2e::{CommandOutput, SingleServer, TestCluster, binary, run, until, upstream};
use tricorn_testbed::{kill, start};

const TIMEOUT: Duration = Duration::from_secs(60);
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];

fn key(provider: &str, name: &str) -> Value {
    json!({provider: {"keys": [{"name": name, "secret": format!("{name:A<43}=")}]}})
}

/// Replaces the configuration file atomically. Returns the hash that a server logs when it loads the file.
fn configure(file: &Path, entries: &Value) -> String {
    let text = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": entries}).to_string();
    tricorn_pki::files::write_private(file, &text).unwrap();
    tricorn_pki::sha256_hex(text.as_bytes())
}

async fn tricorn(kubeconfig: PathBuf, line: &str) -> CommandOutput {
    run(binary(), &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", &kubeconfig)]).await
}

async fn request(client: &kube::Client, method: &str, path: &str, body: &Value) -> kube::Result<Value> {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into() };
    client.request(http::Request::builder().method(method).uri(path).header("content-type", media).body(body).unwrap()).await
}

async fn stored(store: &mut etcd_client::Client, key: &str) -> Vec<u8> {
    store.get(key, None).await.unwrap().kvs()[0].value().to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_rotate_on_three_running_servers_and_secrets_never_reach_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (file, identity) = (dir.path().join("keys.yaml"), json!({"identity": {}}));
    let of_secrets = |providers: &[Value]| configure(&file, &json!([{"resources": ["secrets"], "providers": providers}]));
    of_secrets(std::slice::from_ref(&identity));
    let flag = format!("--encryption-provider-config={}", file.display());
    let Some(cluster) = TestCluster::start(|config| (config.workers, config.server_args) = (0, vec![flag])).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let until_all_log = async |words: &str| {
        for server in SERVERS {
            let log = cluster.testbed.dir().join("logs").join(server).join("server.log");
            until(words, TIMEOUT, async || std::fs::read_to_string(&log).unwrap().contains(words).then_some(()).ok_or(server)).await;
        }
    };
    let migrate = async || tricorn(cluster.testbed.kubeconfig(), "storage migrate secrets").await.ok();
    cluster.kubectl("create secret generic early --from-literal=a=b").await.ok();

    // Every server must know a key before any writes with it.
    until_all_log(&of_secrets(&[identity.clone(), key("aescbc", "old")])).await;
    until_all_log(&of_secrets(&[key("aescbc", "old"), identity])).await;
    assert_eq!(migrate().await, "secrets: 1 of 1 objects rewritten\n");
    cluster.kubectl("create secret generic late --type=swordfish --from-literal=a=b").await.ok();
    cluster.kubectl("create configmap open --from-literal=a=herring").await.ok();
    until_all_log(&of_secrets(&[key("aescbc", "old"), key("secretbox", "new")])).await;
    until_all_log(&of_secrets(&[key("secretbox", "new"), key("aescbc", "old")])).await;
    assert_eq!(migrate().await, "secrets: 2 of 2 objects rewritten\n");
    assert_eq!(migrate().await, "secrets: 0 of 2 objects rewritten\n");
    cluster.until_caught_up().await;
    let revisions =
        async || tricorn(cluster.testbed.kubeconfig(), "history secret/late -o json").await.ok().matches("\"revision\"").count();
    assert_eq!(revisions().await, 2);
    until_all_log(&of_secrets(&[key("secretbox", "new")])).await;
    assert_eq!(revisions().await, 1);

    std::fs::write(&file, "nonsense").unwrap();
    until_all_log("the last encryption configuration stays in force").await;
    cluster.kubectl("create secret generic last --type=swordfish").await.ok();
    of_secrets(&[key("secretbox", "new")]);
    cluster.until_caught_up().await;
    for server in SERVERS {
        kill(cluster.file(), server).await.unwrap();
        let data = cluster.testbed.dir().join(server).display().to_string();
        let holds = async |word: &str| run("grep", &["--recursive", "--quiet", word, &data], &[]).await.code == Some(0);
        assert_eq!((holds("herring").await, holds("swordfish").await), (true, false), "{server}");
    }
    for server in SERVERS {
        start(cluster.file(), server).await.unwrap();
    }
    cluster.until_output("get secrets -o jsonpath={.items[*].type}", &["Opaque swordfish swordfish"]).await;
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_interoperates_with_kube_apiserver() {
    let Some(program) = upstream("kube-apiserver").await else { return };
    let dir = tempfile::tempdir().unwrap();
    let (file, socket) = (dir.path().join("keys.yaml"), dir.path().join("kms.sock"));
    let plugin = kms::Plugin::start(&socket);
    let kms = json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": format!("unix://{}", socket.display())}});
    let sorts = [
        ("secrets", kms, "k8s:enc:kms:v2:vault:"),
        ("configmaps", key("aescbc", "a"), "k8s:enc:aescbc:v1:a:"),
        ("serviceaccounts", key("aesgcm", "b"), "k8s:enc:aesgcm:v1:b:"),
        ("resourcequotas", key("secretbox", "c"), "k8s:enc:secretbox:v1:c:"),
    ];
    configure(&file, &sorts.iter().map(|(resource, provider, _)| json!({"resources": [resource], "providers": [provider]})).collect());
    let flag = format!("--encryption-provider-config={}", file.display());
    let ours = SingleServer::with(&[&flag]).await;
    let store = EtcdCluster::start(&binary(), &["etcd"], &ours.scratch("store"), 1).await.unwrap();
    let (endpoints, flags) = (store.target().endpoints, [flag.as_str(), "--storage-media-type=application/json"]);
    let theirs = KubeApiserver::start(&program, &endpoints, &flags, &ours.scratch("upstream")).await.unwrap();
    let mut sides = [
        ("ours", ours.client().await, ours.store().await),
        ("theirs", theirs.client().await.unwrap(), etcd_client::Client::connect(&endpoints, None).await.unwrap()),
    ];
    for (resource, _, prefix) in sorts {
        for _ in 0..2 {
            let [(name, writer, from), (_, reader, to)] = &mut sides;
            let (path, key) = (format!("/api/v1/namespaces/default/{resource}"), format!("/registry/{resource}/default/{name}"));
            let made = request(writer, "POST", &path, &json!({"metadata": {"name": name}})).await.unwrap();
            let value = stored(from, &key).await;
            assert!(value.starts_with(prefix.as_bytes()), "{}", String::from_utf8_lossy(&value));
            to.put(key, value, None).await.unwrap();
            let read = request(reader, "GET", &format!("{path}/{name}"), &Value::Null).await.unwrap();
            assert_eq!(read["metadata"]["uid"], made["metadata"]["uid"], "{resource} of {name}");
            sides.reverse();
        }
    }

    let migrate = async || tricorn(ours.kubeconfig(), "storage migrate secrets").await.ok();
    assert_eq!(migrate().await, "secrets: 0 of 2 objects rewritten\n");
    plugin.rotate();
    until("the plugin's new key is in use", TIMEOUT, async || (ours.log().matches("a new seed").count() == 2).then_some(()).ok_or("no"))
        .await;
    assert_eq!(migrate().await, "secrets: 2 of 2 objects rewritten\n");
    assert!(String::from_utf8_lossy(&stored(&mut sides[0].2, "/registry/secrets/default/theirs").await).contains("key-2"));

    let client = &sides[0].1;
    for is_healthy in [false, true] {
        plugin.set_health(is_healthy);
        until("/readyz follows the plug-in", TIMEOUT, async || {
            let text = client.request_text(http::Request::get("/readyz/kms-providers").body(Vec::new()).unwrap()).await;
            if text.is_ok() == is_healthy { Ok(()) } else { Err(format!("{text:?}")) }
        })
        .await;
        // Writes keep working with the cached seed.
        request(client, "POST", "/api/v1/namespaces/default/secrets", &json!({"metadata": {"generateName": "a"}})).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_lets_a_crd_drop_its_old_version() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let server = SingleServer::start().await;
    let (client, definition) = (server.client().await, format!("{DEFINITIONS}/crowns.sea.example"));
    let versions = |all: &[(&str, bool)]| -> Value {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        all.iter().map(|(name, storage)| json!({"name": name, "served": true, "storage": storage, "schema": schema})).collect()
    };
    let names = json!({"plural": "crowns", "kind": "Crown"});
    let spec = json!({"group": "sea.example", "scope": "Cluster", "names": names, "versions": versions(&[("v1", true)])});
    request(&client, "POST", DEFINITIONS, &json!({"metadata": {"name": "crowns.sea.example"}, "spec": spec})).await.unwrap();
    let create = async |version: &str, name: &str| {
        let crown = json!({"apiVersion": format!("sea.example/{version}"), "kind": "Crown", "metadata": {"name": name}});
        until("the version is served", TIMEOUT, async || {
            request(&client, "POST", &format!("/apis/sea.example/{version}/crowns"), &crown).await
        })
        .await
    };
    let define = async |all: &[(&str, bool)]| request(&client, "PATCH", &definition, &json!({"spec": {"versions": versions(all)}})).await;
    create("v1", "old").await;
    define(&[("v1", false), ("v2", true)]).await.unwrap();
    create("v2", "new").await;
    assert!(define(&[("v2", true)]).await.unwrap_err().to_string().contains("storedVersions"));

    tricorn(server.kubeconfig(), "storage migrate crown").await.fails(1, &["unknown stored resource crown", "api-resources"]);
    let all = tricorn(server.kubeconfig(), "storage migrate").await.ok();
    assert!(all.contains("crowns.sea.example: 1 of 2 objects rewritten\n") && all.contains("namespaces: 0 of 4 objects"), "{all}");
    assert!(stored(&mut server.store().await, "/registry/sea.example/crowns/old").await.starts_with(br#"{"apiVersion":"sea.example/v2""#));
    define(&[("v2", true)]).await.unwrap();

    let mut unserved = versions(&[("v2", true)]);
    unserved[0]["served"] = false.into();
    request(&client, "PATCH", &definition, &json!({"spec": {"versions": unserved}})).await.unwrap();
    until("no version is served", TIMEOUT, async || {
        request(&client, "GET", "/apis/sea.example/v2", &Value::Null).await.err().ok_or("v2 is still served")
    })
    .await;
    tricorn(server.kubeconfig(), "storage migrate").await.fails(1, &["crowns.sea.example has no served version"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_configuration_creates_no_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("file.yaml"), dir.path().join("data"));
    configure(&file, &json!([{"resources": ["secrets"], "providers": [{"aesgcm": {"keys": [{"name": "a", "secret": "c2hvcnQ="}]}}]}]));
    for (flags, words) in [
        ("--encryption-provider-config=FILE", "resources[0].providers[0].aesgcm.keys[0].secret: want 16, 24 or 32 bytes"),
        ("--audit-policy-file=FILE", "audit events would go nowhere"),
        ("--audit-policy-file=FILE --audit-log-path=-", "read the audit policy"),
        ("--audit-log-path=-", "give --audit-policy-file"),
    ] {
        let (mut arguments, _) = tricorn_e2e::single_server::arguments(&data);
        arguments.extend(flags.split(' ').map(|flag| flag.replace("FILE", &file.display().to_string())));
        run(binary(), &arguments, &[]).await.fails(1, &[words]);
        assert!(!data.exists(), "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_is_counted_despite_an_undecryptable_secret() {
    const HOME: &str = "/api/v1/namespaces/default";
    let server = SingleServer::start().await;
    let client = server.client().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"count/podtemplates": "1", "secrets": "5"}}});
    request(&client, "POST", &format!("{HOME}/resourcequotas"), &quota).await.unwrap();
    let until_quota_free = async || {
        until("no template is counted", TIMEOUT, async || {
            let used = request(&client, "GET", &format!("{HOME}/resourcequotas/q"), &Value::Null).await.unwrap()["status"]["used"].take();
            if used["count/podtemplates"] == "0" && used["secrets"].is_string() { Ok(()) } else { Err(used) }
        })
        .await;
    };
    until_quota_free().await;
    server.store().await.put("/registry/secrets/default/lost", "k8s:enc:aescbc:v1:gone:0123456789abcdef", None).await.unwrap();
    let template = json!({"metadata": {"name": "t"}, "template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}});
    until("it is admitted", TIMEOUT, async || request(&client, "POST", &format!("{HOME}/podtemplates"), &template).await).await;
    request(&client, "DELETE", &format!("{HOME}/podtemplates/t"), &Value::Null).await.unwrap();
    until_quota_free().await;
    assert!(server.log().contains("failed to count objects for a quota"));
}
