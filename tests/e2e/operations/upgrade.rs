//! A cluster of the last release is upgraded under load, by the steps of docs/upgrades.md.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tricorn_e2e::{TestCluster, binary, released, run, until};

use super::load::{assert_stored, current_kubeconfig, write};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Restarts a host's service with `program`. Its pods keep running, as under systemd.
async fn restart_with(cluster: &TestCluster, host: &str, program: &Path) {
    let replace = |state: &mut tricorn_testbed::ClusterState| {
        state.hosts.iter_mut().find(|record| record.name == host).unwrap().argv[0] = program.display().to_string();
        Ok(())
    };
    cluster.file().update(replace).unwrap();
    run("kill", &[cluster.pid_of(host).await.to_string()], &[]).await.ok();
    until(&format!("{host} runs {}", program.display()), TIMEOUT, async || {
        let pid = cluster.file().read().unwrap().host(host).unwrap().main.ok_or("it is off")?.pid;
        let running = std::fs::read_link(format!("/proc/{pid}/exe")).map_err(|error| error.to_string())?;
        if running == program.canonicalize().unwrap() { Ok(()) } else { Err(running.display().to_string()) }
    })
    .await;
}

/// Waits until `tricorn status` on the first server shows what `is_expected` looks for.
async fn until_status(cluster: &TestCluster, what: &str, is_expected: impl Fn(&Value) -> bool) {
    let (program, data_dir) = (binary().display().to_string(), cluster.testbed.dir().join("s1").display().to_string());
    until(what, TIMEOUT, async || {
        let output = cluster.on_args("s1", &[&program, "status", "--data-dir", &data_dir, "-o", "json"]).await;
        if serde_json::from_str(&output.out).is_ok_and(|status| is_expected(&status)) { Ok(()) } else { Err(output.out + &output.err) }
    })
    .await;
}

async fn upgrade(cluster: &TestCluster, old: &Path) {
    let new = binary();
    // The first server also goes back once.
    for (server, program) in [("s1", &*new), ("s1", old), ("s1", &new), ("s2", &new), ("s3", &new)] {
        restart_with(cluster, server, program).await;
        until_status(cluster, "one more server may fail", |status| status["tolerated_failures"] == 1).await;
    }
    for worker in ["w1", "w2"] {
        restart_with(cluster, worker, &new).await;
    }
    until_status(cluster, "all hosts run this release", |status| {
        status["health"] == "healthy" && status["nodes"]["ready"] == 2 && status["nodes"]["versions"][env!("CARGO_PKG_VERSION")] == 2
    })
    .await;
    for action in ["start", "finish"] {
        run(&new, &["certs", "rotate-keys", action], &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await.ok();
        std::fs::write(cluster.testbed.kubeconfig(), current_kubeconfig(cluster)).unwrap();
    }
}

/// The released version had no backup secret, so the upgraded servers must have agreed on one.
async fn assert_backup_verifies(cluster: &TestCluster) {
    let (program, file) = (binary().display().to_string(), cluster.scratch("upgraded.backup").display().to_string());
    let data_dir = |server: &str| cluster.testbed.dir().join(server).display().to_string();
    cluster.on_args("s1", &[&program, "backup", "save", &file, "--kubeconfig", &format!("{}/kubeconfig", data_dir("s1"))]).await.ok();
    run(&program, &["backup", "verify", &file, "--backup-secret-file", &format!("{}/backup-secret", data_dir("s3"))], &[]).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the released binary"]
async fn the_released_version_is_upgraded_host_by_host_and_its_keys_are_rotated() {
    let Some(old) = released().await else { return };
    let Some(cluster) = TestCluster::start(|config| (config.binary, config.restart) = (old.clone(), true)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.kubectl("create secret generic word --from-literal=word=sesame").await.ok();
    cluster.kubectl("create deployment web --image=tricorn.local/busybox:1 --replicas=4 -- sleep 3600").await.ok();
    cluster.kubectl("rollout status deployment/web --timeout=90s").await.ok();
    let containers = "get pods -o jsonpath={.items[*].status.containerStatuses[*]['containerID','restartCount','ready']}";
    let (before, stop) = (cluster.kubectl(containers).await.ok(), CancellationToken::new());

    let (written, ()) = tokio::join!(write(&cluster, &stop), async {
        Box::pin(upgrade(&cluster, &old)).await;
        stop.cancel();
    });

    assert_stored(&cluster, &written).await;
    cluster.until_output("exec deployment/web -- echo reached", &["reached"]).await;
    assert_eq!(cluster.kubectl(containers).await.ok(), before);
    assert_eq!(cluster.kubectl("get secret word -o go-template={{.data.word|base64decode}}").await.ok(), "sesame");
    cluster.kubectl("scale deployment/web --replicas=6").await.ok();
    cluster.kubectl("rollout status deployment/web --timeout=90s").await.ok();
    assert_backup_verifies(&cluster).await;
    drop(diagnostics);
    cluster.down().await;
}
