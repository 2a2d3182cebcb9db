//! Compatibility with data written by a release. `tests/fixtures/record` made the archive with that release's binary.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use etcd_client::{Client, GetOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use tricorn_e2e::{SingleServer, binary, free_urls, lock_shared, run, spawn, until};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");
const RELEASE: &str = "2bc5a2b";
const TIMEOUT: Duration = Duration::from_secs(60);

async fn unpack() -> TempDir {
    let (dir, archive) = (tempfile::tempdir().unwrap(), format!("{FIXTURES}/{RELEASE}.tar.gz"));
    run("tar", &["--extract", "--no-same-owner", "--file", &archive, "--directory", dir.path().to_str().unwrap()], &[]).await.ok();
    dir
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Compares every key, value, revision and lease with what etcdctl listed when the fixture was recorded. With `at_recorded_revision`, later
/// writes are ignored.
async fn assert_keys(client: &mut Client, listing: &Path, at_recorded_revision: bool) {
    let recorded = read_json(listing);
    let revision = if at_recorded_revision { recorded["header"]["revision"].as_i64().unwrap() } else { 0 };
    let found = client.get("", Some(GetOptions::new().with_all_keys().with_revision(revision))).await.unwrap();
    let recorded = recorded["kvs"].as_array().unwrap();
    assert!(recorded.len() > 20, "the fixture has keys");
    assert_eq!(found.kvs().len(), recorded.len());
    for (found, recorded) in found.kvs().iter().zip(recorded) {
        let bytes = |field: &str| BASE64_STANDARD.decode(recorded[field].as_str().unwrap_or_default()).unwrap();
        let numbers = ["create_revision", "mod_revision", "version", "lease"].map(|field| recorded[field].as_i64().unwrap_or(0));
        assert_eq!((found.key(), found.value()), (&bytes("key")[..], &bytes("value")[..]));
        assert_eq!([found.create_revision(), found.mod_revision(), found.version(), found.lease()], numbers);
    }
}

/// Starts `tricorn etcd` on `data`, and checks the keys, the lease and the user of the fixture.
async fn open_member(fixture: &Path, data: &Path) -> (tokio::process::Child, Client) {
    let [clients, peers] = free_urls();
    let line =
        format!("etcd --name a --listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {peers} --data-dir");
    let arguments: Vec<String> = line.split(' ').chain(data.to_str()).map(str::to_owned).collect();
    let member = spawn(&arguments, &fixture.join("log"));
    let mut client = until("the member serves", TIMEOUT, async || {
        let log = |error: etcd_client::Error| format!("{error}\n{}", std::fs::read_to_string(fixture.join("log")).unwrap());
        let mut client = Client::connect([&clients], None).await.map_err(log)?;
        client.get("none", None).await.map(|_| client).map_err(log)
    })
    .await;
    assert_keys(&mut client, &fixture.join("etcd.keys"), false).await;
    let lease = client.get("leased", None).await.unwrap().kvs()[0].lease();
    assert_eq!(client.lease_time_to_live(lease, None).await.unwrap().granted_ttl(), 1_000_000_000);
    assert_eq!(client.user_get("alice").await.unwrap().roles(), ["reader"]);
    assert_eq!(client.role_get("reader").await.unwrap().permissions()[0].key(), b"changed");
    client.put("new", "value", None).await.unwrap();
    (member, client)
}

#[tokio::test]
async fn an_etcd_directory_opens_with_its_history() {
    let (_lock, fixture) = (lock_shared().await, unpack().await);
    let (_member, mut client) = open_member(fixture.path(), &fixture.path().join("etcd")).await;
    for (key, revision, value) in [("changed", 2, "first"), ("changed", 3, "second"), ("deleted", 5, "value")] {
        let past = client.get(key, Some(GetOptions::new().with_revision(revision))).await.unwrap();
        assert_eq!(past.kvs()[0].value_str().unwrap(), value);
    }
}

#[tokio::test]
async fn a_snapshot_is_restored() {
    let (_lock, fixture) = (lock_shared().await, unpack().await);
    let [snapshot, data] = ["snapshot", "restored"].map(|name| fixture.path().join(name));
    let restore = ["snapshot", "restore", snapshot.to_str().unwrap(), "--name", "a", "--data-dir", data.to_str().unwrap()];
    run(binary(), &restore, &[]).await.ok();
    open_member(fixture.path(), &data).await;
}

#[tokio::test]
async fn a_server_directory_opens_and_serves_every_object() {
    // The fixture has no private keys, so it takes those of a new server, and their hash in server.json.
    let (fixture, mut server) = (unpack().await, SingleServer::start().await);
    server.kill().await;
    let (old, new) = (fixture.path().join("server"), server.scratch("d"));
    let mut server_file = read_json(&old.join("server.json"));
    server_file["authority"] = read_json(&new.join("server.json"))["authority"].take();
    std::fs::write(old.join("server.json"), server_file.to_string()).unwrap();
    std::fs::rename(new.join("pki"), old.join("pki")).unwrap();
    std::fs::remove_dir_all(&new).unwrap();
    std::fs::rename(&old, &new).unwrap();

    // Its history is older than any retention.
    server.restart(&["--auto-compaction-retention=0"]).await;

    let mut store = server.store().await;
    assert_keys(&mut store, &fixture.path().join("server.keys"), true).await;
    let kubectl = async |arguments: &[&str]| {
        let out = run("kubectl", &[arguments, &["-o", "json"]].concat(), &[("KUBECONFIG", &server.kubeconfig())]).await.ok();
        serde_json::from_str::<Value>(&out).unwrap()["items"].as_array().unwrap().clone()
    };
    let served = kubectl(&["get", "-f", &format!("{FIXTURES}/objects.yaml")]).await;
    let recorded = read_json(&fixture.path().join("objects.json"));
    // Controllers may write the status meanwhile.
    let stable = |object: &Value| {
        let metadata = ["name", "uid", "creationTimestamp", "generation", "labels"].map(|field| &object["metadata"][field]);
        (json!(metadata), ["kind", "spec", "data", "binaryData", "rules"].map(|field| object[field].clone()))
    };
    assert_eq!(served.iter().map(stable).collect::<Vec<_>>(), recorded["items"].as_array().unwrap().iter().map(stable).collect::<Vec<_>>());

    // Once today's controllers have seen the workloads, they have neither replaced a pod nor made a new revision.
    let made = ["get", "pods,replicasets,controllerrevisions", "-n", "released"];
    touch_workloads(&server).await;
    until("the controllers have seen every workload", TIMEOUT, async || {
        let workloads = kubectl(&["get", "deployments,statefulsets,daemonsets", "-n", "released"]).await;
        let behind = workloads.iter().find(|workload| workload["status"]["observedGeneration"] != workload["metadata"]["generation"]);
        behind.map_or(Ok(()), |workload| Err(workload.to_string()))
    })
    .await;
    let recorded = read_json(&fixture.path().join("server.keys"));
    let values = recorded["kvs"].as_array().unwrap().iter().map(|kv| BASE64_STANDARD.decode(kv["value"].as_str().unwrap()).unwrap());
    let is_made = |object: &Value| ["Pod", "ReplicaSet", "ControllerRevision"].iter().any(|kind| object["kind"] == *kind);
    let identity = |object: Value| format!("{} {}", object["metadata"]["name"], object["metadata"]["uid"]);
    let before: BTreeSet<_> = values.filter_map(|value| serde_json::from_slice(&value).ok()).filter(is_made).map(identity).collect();
    assert_eq!(kubectl(&made).await.into_iter().map(identity).collect::<BTreeSet<_>>(), before);
}

/// Raises each workload's generation without changing its pod template.
async fn touch_workloads(server: &SingleServer) {
    for workload in ["deployment/web", "statefulset/db", "daemonset/agent"] {
        let patch = ["-n", "released", "patch", workload, "-p", r#"{"spec":{"revisionHistoryLimit":5}}"#];
        run("kubectl", &patch, &[("KUBECONFIG", &server.kubeconfig())]).await.ok();
    }
}
