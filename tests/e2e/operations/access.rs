//! Revoked certificates, the first join tokens, the key for Secrets, and a rebuilt first server.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use futures::AsyncReadExt;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};
use tricorn_e2e::single_server::arguments;
use tricorn_e2e::{CommandOutput, SingleServer, TestCluster, binary, run, spawn, until, within};
use tricorn_testbed::{kill, start};

const TIMEOUT: Duration = Duration::from_secs(60);
const REVOKED: &str = "the client certificate has been revoked";

async fn tricorn(kubeconfig: &Path, line: &str) -> CommandOutput {
    run(binary(), &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", kubeconfig)]).await
}

async fn kubectl(kubeconfig: &Path, line: &str) -> CommandOutput {
    run("kubectl", &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", kubeconfig)]).await
}

async fn copy(from: &Path, to: &Path) {
    run("cp", &[Path::new("-r"), from, to], &[]).await.ok();
}

/// Starts a watch. The future that it returns waits for its end.
async fn watch(kubeconfig: &Path) -> impl Future<Output = ()> + use<> {
    let config = kube::Config::from_custom_kubeconfig(Kubeconfig::read_from(kubeconfig).unwrap(), &KubeConfigOptions::default()).await;
    let client = kube::Client::try_from(config.unwrap()).unwrap();
    let request = http::Request::get("/api/v1/services?watch=1").body(Vec::new()).unwrap();
    let mut events = Box::pin(client.request_stream(request).await.unwrap());
    async move { drop(within("the watch ends", TIMEOUT, events.read_to_end(&mut Vec::new())).await) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_worker_is_refused_by_every_server() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let (admin, dir, stolen) = (cluster.testbed.kubeconfig(), cluster.testbed.dir(), cluster.scratch("stolen"));
    copy(&dir.join("w1/pki"), &stolen).await;
    let hosts = cluster.file().read().unwrap().hosts;
    let ask = async |name: &str, certificate: &str, path: &str| {
        let (address, port) = (hosts.iter().find(|host| host.name == name).unwrap().address, if name == "w1" { 10250 } else { 6443 });
        let (pki, url) = (stolen.display(), format!("https://{address}:{port}"));
        let credentials = format!("--client-certificate {pki}/{certificate}.crt --client-key {pki}/{certificate}.key");
        let line = format!("kubectl --kubeconfig /dev/null -s {url} --certificate-authority {pki}/ca.crt {credentials} get --raw {path}");
        cluster.on_bridge(&line.split(' ').collect::<Vec<_>>()).await
    };
    let requests = [("node", "/api/v1/nodes/w1"), ("node", "/tricorn/v1/servers"), ("proxy", "/api/v1/services")];
    for (certificate, path) in requests {
        ask("s1", certificate, path).await.ok();
    }

    kill(cluster.file(), "s3").await.unwrap();
    until("two servers take writes", TIMEOUT, async || cluster.kubectl("label node w1 stolen=yes --overwrite").await.result()).await;
    let revoked = tricorn(&admin, "certs revoke --node w1").await;
    assert!(revoked.err.contains("s3 did not confirm"), "{revoked:?}");
    let output = revoked.ok();
    assert!(output.contains("deleted the Node w1") && ["s1, s2", "s2, s1"].iter().any(|both| output.contains(both)), "{output}");
    start(cluster.file(), "s3").await.unwrap();
    cluster.testbed.server_ready("s3").await.unwrap();
    for server in ["s1", "s2", "s3"] {
        for (certificate, path) in requests {
            ask(server, certificate, path).await.fails(1, &[REVOKED]);
        }
    }
    let until_logged = async |words: &str| {
        let log = || std::fs::read_to_string(dir.join("logs/w1/agent.log")).unwrap();
        until(words, TIMEOUT, async || log().contains(words).then_some(()).ok_or_else(log)).await;
    };
    until_logged(REVOKED).await;
    cluster.kubectl("get node w1").await.fails(1, &["NotFound"]);

    // A valid token does not help the same keys.
    kill(cluster.file(), "w1").await.unwrap();
    std::fs::remove_file(dir.join("w1/agent.json")).unwrap();
    let _may_have_exited = start(cluster.file(), "w1").await;
    until_logged("this worker's keys have been revoked").await;
    kill(cluster.file(), "w1").await.unwrap();
    std::fs::remove_dir_all(dir.join("w1/pki")).unwrap();
    start(cluster.file(), "w1").await.unwrap();
    cluster.testbed.node_ready("w1", true).await.unwrap();
    ask("s1", "node", "/api/v1/nodes/w1").await.fails(1, &[REVOKED]);

    // An administrator could run commands in pods through the kubelet's own port.
    for file in ["admin.crt", "admin.key"] {
        copy(&dir.join("s2/pki").join(file), &stolen).await;
    }
    until("the kubelet serves", TIMEOUT, async || ask("w1", "admin", "/healthz").await.result()).await;
    tricorn(&admin, &format!("certs revoke --file {}", stolen.join("admin.crt").display())).await.ok();
    ask("w1", "admin", "/healthz").await.fails(1, &["logged in"]);
    kubectl(&admin, "get node w1").await.ok();
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_kubeconfigs_are_refused_and_the_operator_keeps_access() {
    let mut server = SingleServer::start().await;
    let own = server.kubeconfig();
    let [laptop, desk, later, backup, replaced] = ["laptop", "desk", "later", "copy", "replaced"].map(|name| server.scratch(name));
    let issue = async |file: &Path| tricorn(&own, &format!("kubeconfig --user alice --output-file {}", file.display())).await.ok();
    let whoami = async |file: &Path| kubectl(file, "auth whoami").await;
    kubectl(&own, "create clusterrolebinding alice --clusterrole cluster-admin --user alice").await.ok();
    issue(&laptop).await;
    issue(&desk).await;

    let ended = watch(&laptop).await;
    assert!(tricorn(&own, &format!("certs revoke --file {}", laptop.display())).await.ok().contains("enforced by a"));
    ended.await;
    kubectl(&laptop, "get --raw /version").await.fails(1, &[REVOKED]);
    whoami(&desk).await.ok();
    tricorn(&own, "certs revoke --user alice").await.ok();
    issue(&later).await;
    whoami(&later).await.ok();

    // The server's own kubeconfig revokes itself, and is replaced.
    copy(&own, &backup).await;
    tricorn(&backup, "certs revoke --user system:admin").await.fails(1, &["which you are using", "--output-file"]);
    whoami(&backup).await.ok();
    tricorn(&own, &format!("certs revoke --file {}", backup.display())).await.ok();
    whoami(&own).await.ok();
    kubectl(&backup, "get --raw /version").await.fails(1, &[REVOKED]);

    // A copy on another machine gets a replacement.
    copy(&own, &backup).await;
    tricorn(&backup, &format!("certs revoke --user system:admin --output-file {}", replaced.display())).await.ok();
    assert_eq!(std::fs::metadata(&replaced).unwrap().permissions().mode() & 0o777, 0o600);
    server.restart(&[]).await;
    for file in [&laptop, &desk, &backup] {
        kubectl(file, "get --raw /version").await.fails(1, &[REVOKED]);
    }
    for file in [&own, &later, &replaced] {
        whoami(file).await.ok();
    }
    let listed: Vec<Value> = serde_json::from_str(&tricorn(&replaced, "certs revoke --list -o json").await.ok()).unwrap();
    assert_eq!(listed.iter().map(|revocation| &revocation["kind"]).collect::<Vec<_>>(), ["file", "user", "file", "user"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_encrypted_and_a_snapshot_with_pki_restores_them() {
    let mut server = SingleServer::start().await;
    let (own, data, saved) = (server.kubeconfig(), server.scratch("d"), server.scratch("saved"));
    let create = async |name: &str| kubectl(&own, &format!("create secret generic {name} --type=swordfish")).await.ok();
    let types = async || kubectl(&own, "get secrets -o jsonpath={.items[*].type}").await.ok();
    create("early").await;

    // The operator's key is added, and removed again in the documented way.
    let (file, identity) = (server.scratch("encryption.yaml"), json!({"identity": {}}));
    let operators = json!({"aesgcm": {"keys": [{"name": "mine", "secret": format!("{:A<43}=", "")}]}});
    for (providers, name, migrated) in [([&operators, &identity], "middle", "1 of 2"), ([&identity, &operators], "late", "2 of 3")] {
        let resources = json!([{"resources": ["secrets"], "providers": providers}]);
        let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources});
        std::fs::write(&file, config.to_string()).unwrap();
        server.restart(&[&format!("--encryption-provider-config={}", file.display())]).await;
        create(name).await;
        assert_eq!(tricorn(&own, "storage migrate secrets").await.ok(), format!("secrets: {migrated} objects rewritten\n"));
    }
    server.restart(&[]).await;
    assert_eq!(types().await, "swordfish swordfish swordfish");
    assert!(tricorn(&own, "history secret/late -o json").await.ok().contains("swordfish"));

    std::fs::create_dir(&saved).unwrap();
    let snapshot = server.scratch("monday.snap");
    tricorn(&own, &format!("snapshot save {}", snapshot.display())).await.ok();
    for name in ["pki", "server.json"] {
        copy(&data.join(name), &saved).await;
    }
    server.kill().await;
    assert_eq!(run("grep", &[Path::new("-rq"), Path::new("swordfish"), &data, &snapshot], &[]).await.code, Some(1));
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&saved, &data).unwrap();
    tricorn(&own, &format!("snapshot restore {} --data-dir {}", snapshot.display(), data.display())).await.ok();

    let (key, aside) = (data.join("pki/secrets.key"), server.scratch("secrets.key"));
    std::fs::rename(&key, &aside).unwrap();
    run(binary(), server.arguments(), &[]).await.fails(1, &["pki/secrets.key, which is missing"]);
    std::fs::rename(&aside, &key).unwrap();
    server.restart(&[]).await;
    assert_eq!(types().await, "swordfish swordfish swordfish");
    // The restore has made new tokens, and a joining server gets the key.
    let second = server.follower().await;
    assert_eq!(kubectl(&second.kubeconfig(), "get secret early -o jsonpath={.type}").await.ok(), "swordfish");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuilt_first_server_is_refused_and_joins_by_the_printed_steps() {
    let mut first = SingleServer::start().await;
    let second = first.follower().await;
    let (admin, data) = (second.kubeconfig(), first.scratch("d"));
    let third: Vec<String> =
        first.joining(&first.scratch("c")).into_iter().map(|word| if word == "b" { "c".into() } else { word }).collect();
    let _third = spawn(&third, &first.scratch("c.log"));
    until("three servers vote", TIMEOUT, async || {
        let members = tricorn(&admin, "member list -o json").await.out;
        let voters =
            serde_json::from_str::<Vec<Value>>(&members).unwrap_or_default().into_iter().filter(|member| member["learner"] == false);
        if voters.count() == 3 { Ok(()) } else { Err(members) }
    })
    .await;
    let tokens: Vec<Value> = serde_json::from_str(&tricorn(&admin, "token list -o json").await.ok()).unwrap();
    let lifetimes: Vec<_> = tokens.iter().map(|token| Some(token["expires"].as_i64()? - token["created"].as_i64()?)).collect();
    assert_eq!(lifetimes, [Some(24 * 3600); 2]);

    first.kill().await;
    std::fs::remove_dir_all(&data).unwrap();
    let create_token = async |ttl: &str| {
        let created = async || tricorn(&admin, &format!("token create --role server --ttl {ttl}")).await.result();
        let file = second.scratch(ttl);
        std::fs::write(&file, until("the others take writes", TIMEOUT, created).await).unwrap();
        format!("--token-file={}", file.display())
    };
    let expired = create_token("1s").await;
    let refusal = run(binary(), first.arguments(), &[]).await;
    refusal.fails(1, &["would create a second cluster", "dials this server's peer port", "tricorn member remove a"]);
    assert!(!data.join("pki").exists());

    let url = Kubeconfig::read_from(&admin).unwrap().clusters.remove(0).cluster.unwrap().server.unwrap();
    let join = format!("--join={url}");
    let elsewhere = [arguments(&first.scratch("elsewhere")).0, vec![join.clone()]].concat();
    run(binary(), &elsewhere, &[]).await.fails(1, &[&format!("a Tricorn API answers at {url}")]);

    until("it is removed", TIMEOUT, async || tricorn(&admin, "member remove a").await.result()).await;
    until("the token has expired", TIMEOUT, async || {
        tricorn(&admin, "token list").await.ok().contains("expired").then_some(()).ok_or("no")
    })
    .await;
    let with_expired = [first.arguments(), &[join.clone(), expired]].concat();
    run(binary(), &with_expired, &[]).await.fails(1, &["has expired", "tricorn token create --role server"]);
    first.restart(&[&join, &create_token("1h").await]).await;
    assert_eq!(second.store().await.member_list().await.unwrap().members().len(), 3);
}
