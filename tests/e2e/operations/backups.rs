//! Scheduled backups to disks and to S3, and `tricorn restore`.

mod s3;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tokio::process::Child;
use tricorn_e2e::{CommandOutput, SingleServer, binary, free_ports, free_urls, lock_shared, run, spawn, until};

use s3::S3;

const TIMEOUT: Duration = Duration::from_secs(120);
const PREFIX: &str = "s3://backups/prod";
/// The operator's own encryption, without which no ConfigMap can be read.
const ENCRYPTION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [configmaps]
  providers: [{aesgcm: {keys: [{name: one, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]
";
const KINDS: &str = "namespaces,secrets,configmaps,serviceaccounts,services,deployments,replicasets,pods,clusterroles,rolebindings";

/// A server on loopback, with its data in a directory of its name.
struct Server {
    process: Child,
    dir: PathBuf,
    url: String,
}

impl Server {
    /// Runs `command`, which is `server` or `restore`; `flags` are for the server.
    async fn start(dir: PathBuf, address: &str, command: &[&str], flags: &[&str]) -> Self {
        let ([api, etcd, peer], name) = (free_ports(), dir.file_name().unwrap().to_str().unwrap());
        let own = ["--name", name, "--data-dir", dir.to_str().unwrap(), "--advertise-address", address];
        let separator: &[&str] = if command[0] == "restore" { &["--"] } else { &[] };
        let ports = ["--bind-address", address, "--api-port", &api, "--etcd-port", &etcd, "--peer-port", &peer];
        let arguments: Vec<String> = [command, &own, separator, &ports, flags].concat().into_iter().map(str::to_owned).collect();
        let log = dir.with_extension("log");
        let server = Self { process: spawn(&arguments, &log), dir, url: format!("https://{address}:{api}") };
        let with_log = |error| format!("{error}\n{}", std::fs::read_to_string(&log).unwrap());
        until("the server is ready", TIMEOUT, async || server.kubectl("get --raw /readyz").await.result().map_err(with_log)).await;
        server
    }

    async fn join(&self, name: &str, flags: &[&str]) -> Self {
        let token = self.dir.join("token/server");
        let join = ["server", "--join", &self.url, "--token-file", token.to_str().unwrap()];
        Self::start(self.dir.with_file_name(name), "127.0.0.1", &join, flags).await
    }

    async fn kubectl(&self, line: &str) -> CommandOutput {
        kubectl(&self.dir.join("kubeconfig"), line).await
    }

    async fn tricorn(&self, arguments: &[&str]) -> CommandOutput {
        run(binary(), arguments, &[("KUBECONFIG", &self.dir.join("kubeconfig"))]).await
    }

    /// Each object's name, uid and data.
    async fn objects(&self) -> BTreeSet<String> {
        let list: Value = serde_json::from_str(&self.kubectl(&format!("get {KINDS} -A -o json")).await.ok()).unwrap();
        let describe = |item: &Value| format!("{} {} {} {}", item["kind"], item["metadata"]["name"], item["metadata"]["uid"], item["data"]);
        list["items"].as_array().unwrap().iter().map(describe).collect()
    }

    async fn destroy(mut self) {
        self.process.kill().await.unwrap();
        std::fs::remove_dir_all(&self.dir).unwrap();
    }
}

async fn kubectl(kubeconfig: &Path, line: &str) -> CommandOutput {
    let cache = format!("--cache-dir={}", kubeconfig.parent().unwrap().with_extension("cache").display());
    run("kubectl", &line.split(' ').chain([cache.as_str()]).collect::<Vec<_>>(), &[("KUBECONFIG", kubeconfig)]).await
}

async fn list(location: &str, flags: &[&str]) -> Vec<Value> {
    let listed = run(binary(), &[&["backup", "list", location, "-o", "json"], flags].concat(), &[]).await;
    serde_json::from_str(&listed.out).unwrap_or_default()
}

/// Waits until `location` has two backups, as the retention allows, and both were taken after `revision`.
async fn until_backed_up(location: &str, flags: &[&str], revision: i64) {
    until(&format!("{location} has two new backups"), TIMEOUT, async || {
        let listed = list(location, flags).await;
        let are_new = listed.iter().all(|backup| backup["revision"].as_i64().unwrap() >= revision);
        if listed.len() == 2 && are_new { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_restores_a_destroyed_cluster_from_s3() {
    let _lock = lock_shared().await;
    let Some(s3) = S3::start().await else { return };
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name).display().to_string();
    let access = s3.flags();
    let access = access.each_ref().map(String::as_str);
    std::fs::write(path("encryption.yaml"), ENCRYPTION).unwrap();
    let encryption = format!("--encryption-provider-config={}", path("encryption.yaml"));
    let flags = [&["--backup-s3", PREFIX, "--backup-interval=2s", "--backup-retention=2", &encryption], &access[..]].concat();
    s3.curl("PUT", "/prod/notes.backup").await.ok();

    let a = Server::start(path("a").into(), "127.0.0.1", &["server", "--cluster-init"], &flags).await;
    let (b, c) = (a.join("b", &flags).await, a.join("c", &flags).await);
    let secret = a.tricorn(&["backup", "secret"]).await.ok();
    assert_eq!(c.tricorn(&["backup", "secret"]).await.ok(), secret);
    std::fs::write(path("secret"), &secret).unwrap();
    a.kubectl("create secret generic password --from-literal=word=sesame").await.ok();
    a.kubectl("create deployment web --image=web --replicas=3").await.ok();
    a.kubectl("wait --for=jsonpath={.status.replicas}=3 deployment/web --timeout=120s").await.ok();

    // The schedule goes on without the first leader, on each disk and in the bucket.
    a.destroy().await;
    until("a write without the first leader", TIMEOUT, async || {
        b.kubectl("create configmap last --from-literal=a=b").await;
        b.kubectl("get configmap last").await.result()
    })
    .await;
    let objects = b.objects().await;
    let revision = b.kubectl("create serviceaccount marker -o jsonpath={.metadata.resourceVersion}").await.ok().parse().unwrap();
    for location in [&path("b/backups"), &path("c/backups"), PREFIX] {
        until_backed_up(location, &access, revision).await;
    }
    b.destroy().await;
    c.destroy().await;

    let (secret_flag, new_dir) = (format!("--backup-secret-file={}", path("secret")), path("parent/new"));
    let refused = async |location: &str, flags: &[&str], words: &[&str]| {
        let environment = [("AWS_ACCESS_KEY_ID", Path::new("key")), ("AWS_SECRET_ACCESS_KEY", Path::new("outdated"))];
        let arguments = [&["restore", location, "--data-dir", &new_dir, "--no-start", &secret_flag], flags].concat();
        let text = run(binary(), &arguments, &environment).await.fails(1, words);
        assert!(!text.contains("X-Amz") && !root.path().join("parent").exists(), "{text}");
    };
    let [closed] = free_urls();
    refused(PREFIX, &["--backup-s3-endpoint", &closed], &["cannot reach", &closed]).await;
    refused("s3://other/prod", &access, &["NoSuchBucket"]).await;
    refused(PREFIX, &access[..2], &["check the S3 credentials"]).await;
    refused(PREFIX, &access[..1], &["certificate"]).await;
    std::fs::write(path("secret"), "x".repeat(64)).unwrap();
    refused(PREFIX, &access, &["the backup secret is wrong"]).await;
    std::fs::write(path("secret"), format!("\u{feff}{}\r\n", secret.trim())).unwrap();

    let old_backups = list(PREFIX, &access).await;
    let restore = [&["restore", PREFIX, "--foreground", &secret_flag], &access[..]].concat();
    let flags = [&["--backup-s3", PREFIX, "--backup-interval=0", "--backup-retention=1"], &access[..]].concat();
    let new = Server::start(path("new").into(), "127.0.0.2", &restore, &flags).await;
    assert_eq!(objects.difference(&new.objects().await).collect::<Vec<_>>(), Vec::<&String>::new());
    let second = new.join("second", &[&encryption]).await;
    assert_eq!(second.kubectl("get secret password -o jsonpath={.data.word}").await.ok(), "c2VzYW1l");
    assert_eq!(second.tricorn(&["backup", "secret"]).await.ok(), secret);
    second.kubectl("get configmap last").await.ok();

    // A backup in several parts replaces the restored cluster's first one, and nothing else.
    new.tricorn(&["backup", "save"]).await.ok();
    for number in 0..9 {
        std::fs::write(path("noise"), (0..1_000_000 / 8).flat_map(|_| rand::random::<[u8; 8]>()).collect::<Vec<_>>()).unwrap();
        new.kubectl(&format!("create secret generic noise-{number} --from-file={}", path("noise"))).await.ok();
    }
    new.tricorn(&["backup", "save"]).await.ok();
    let mut backups = list(PREFIX, &access).await;
    let newest = backups.pop().unwrap();
    assert!(newest["bytes"].as_u64().unwrap() > 8 << 20, "{newest}");
    assert_eq!(backups, old_backups);
    s3.curl("GET", "/prod/notes.backup").await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_restore_changes_nothing_and_replace_rolls_a_server_back() {
    let ([closed], credentials) = (free_urls(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&credentials, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n").unwrap();
    let bucket =
        ["--backup-s3", PREFIX, "--backup-s3-endpoint", &closed, "--backup-s3-credentials-file", credentials.path().to_str().unwrap()];
    let mut server = SingleServer::with(&bucket).await;
    let (kubeconfig, root) = (server.kubeconfig(), server.scratch(""));
    let path = |name: &str| root.join(name).display().to_string();
    let tricorn = async |arguments: &[&str]| run(binary(), arguments, &[("KUBECONFIG", &kubeconfig)]).await;
    let files = async |name: &str| run("find", &[&path(name), "-type", "f", "-exec", "md5sum", "{}", "+"], &[]).await.ok();
    kubectl(&kubeconfig, "create secret generic before").await.ok();
    // An unreachable bucket does not keep the backup from the disk.
    tricorn(&["backup", "save"]).await.fails(1, &["a saved and verified", "cannot reach"]);
    tricorn(&["backup", "save", &path("whole")]).await.ok();
    tricorn(&["backup", "save", &path("whole")]).await.fails(1, &["already exists"]);
    assert!(tricorn(&["backup", "verify", &path("d/backups"), "--data-dir", &path("d")]).await.ok().contains("the backup is valid"));
    tricorn(&["snapshot", "save", &path("snapshot")]).await.ok();
    kubectl(&kubeconfig, "create secret generic after").await.ok();

    let whole = std::fs::read(path("whole")).unwrap();
    std::fs::write(path("truncated"), &whole[..whole.len() - 1]).unwrap();
    let middle = whole.len() / 2;
    std::fs::write(path("altered"), [&whole[..middle], &[!whole[middle]], &whole[middle + 1..]].concat()).unwrap();
    let restore = async |file: &str, dir: &str, flags: &[&str]| {
        let (file, dir, secret) = (path(file), path(dir), path("d/backup-secret"));
        tricorn(&[&["restore", &file, "--data-dir", &dir, "--backup-secret-file", &secret, "--no-start"], flags].concat()).await
    };
    for (file, words) in [("truncated", "truncated"), ("altered", "altered"), ("snapshot", "not a backup")] {
        restore(file, "empty", &[]).await.fails(1, &[words]);
        assert!(!root.join("empty").exists(), "{file}");
    }
    tricorn(&["restore", &path("whole"), "--data-dir", &path("empty"), "--", "--no-such-flag"]).await.fails(1, &["--no-such-flag"]);
    tricorn(&["restore", &path("whole"), "--data-dir", &path("empty"), "--", "--name=b"]).await.fails(1, &["before the --"]);
    restore("whole", "d", &["--replace"]).await.fails(1, &["in use by another tricorn process"]);
    restore("whole", "", &["--replace"]).await.fails(1, &["is not empty"]);

    server.kill().await;
    let before = files("d").await;
    restore("whole", "d", &[]).await.fails(1, &["is not empty", "--replace"]);
    restore("truncated", "d", &["--replace"]).await.fails(1, &["truncated"]);
    tricorn(&["snapshot", "restore", &path("whole"), "--data-dir", &path("d")]).await.fails(1, &["use `tricorn backup verify`"]);
    assert_eq!(files("d").await, before);

    // A snapshot is of no use without the keys.
    std::fs::remove_file(path("d/pki/secrets.key")).unwrap();
    tricorn(&["snapshot", "restore", &path("snapshot"), "--data-dir", &path("d")]).await.fails(1, &["lacks the secrets.key"]);
    std::fs::remove_dir_all(path("d/pki")).unwrap();
    for dir in ["d", "empty"] {
        tricorn(&["snapshot", "restore", &path("snapshot"), "--data-dir", &path(dir)]).await.fails(1, &["no server could start"]);
    }
    let printed = tricorn(&["restore", &path("d/backups"), "--data-dir", &path("d"), "--replace", "--no-start"]).await.ok();
    assert!(printed.contains("--name=a") && printed.contains("replaced-"), "{printed}");
    server.restart(&[]).await;
    kubectl(&kubeconfig, "get secret before").await.ok();
    kubectl(&kubeconfig, "get secret after").await.fails(1, &["NotFound"]);
}
