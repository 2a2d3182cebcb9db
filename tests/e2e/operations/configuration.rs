//! The configuration file, environment variables and signals, on real processes.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use tricorn_e2e::{binary, free_ports, lock_shared, run, until};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_server_and_its_commands_share_a_file_that_windows_saved() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let [config, log, data] = ["config.yaml", "log", "data"].map(|name| dir.path().join(name));
    let [api, store, peer] = free_ports();
    let text = format!(
        "\u{feff}name: Head\r\ncluster-init: yes\r\ndata-dir: {}\r\nbind-address: 127.0.0.1\r\napi-port: {api}\r\netcd-port: {store}\r\n\
         peer-port: {peer}\r\nquota-backend-bytes: 8Gi\r\nnode-monitor-grace-period: 1m\r\nmax-pods: 20\r\n",
        data.display()
    );
    std::fs::write(&config, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let variables = [("TRICORN_CONFIG", config.as_path()), ("KUBECONFIG", Path::new("")), ("TRICORN_NAME", Path::new(""))];
    let mut server = Command::new(binary());
    server.arg("server").envs(variables).stderr(std::fs::File::create(&log).unwrap()).kill_on_drop(true);
    let mut server = server.spawn().unwrap();
    let logged = async |text: &str| {
        until(text, TIMEOUT, async || {
            let log = std::fs::read_to_string(&log).unwrap();
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    };

    let quota = until("the server answers", TIMEOUT, async || run(binary(), &["quota"], &variables).await.result()).await;
    assert!(quota.contains("of 8589934592 bytes"), "{quota}");
    logged("config.yaml, line 10: max-pods has no effect").await;

    run("sh", &["-c", &format!("kill -HUP {}", server.id().unwrap())], &[]).await.ok();
    logged("ignored SIGHUP").await;
    let list = std::env::join_paths([dir.path().join("missing"), data.join("kubeconfig")]).unwrap();
    let members = run(binary(), &["member", "list"], &[("KUBECONFIG", Path::new(&list))]).await.ok();
    assert!(members.contains("head"), "{members}");
    server.kill().await.unwrap();
}

#[tokio::test]
async fn a_variable_overrides_the_file_and_a_flag_overrides_both() {
    let dir = tempfile::tempdir().unwrap();
    let [config, data] = ["config.yaml", "data"].map(|name| dir.path().join(name));
    let [api, store, peer] = free_ports();
    let text = format!(
        "cluster-init: true\ndata-dir: {}\nbind-address: 127.0.0.1\napi-port: {api}\netcd-port: {store}\npeer-port: {peer}\n",
        data.display()
    );
    std::fs::write(&config, text).unwrap();
    let variables = [("TRICORN_CONFIG", config.as_path()), ("TRICORN_CLUSTER_INIT", Path::new("0")), ("TRICORN_TOKEN", Path::new("x"))];
    run(binary(), &["server"], &variables).await.fails(1, &["use --cluster-init"]);
    let join = format!("--join=https://127.0.0.1:{api}");
    run(binary(), &["server", &join, "--token-file=/nowhere/token"], &variables).await.fails(1, &["/nowhere/token"]);
}

#[tokio::test]
async fn a_broken_file_stops_a_server_but_not_help_or_version() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config.yaml");
    std::fs::write(&config, "name: a\nname: b\ntls-sans: c\n").unwrap();
    let tricorn = async |line: &[&str]| run(binary(), line, &[("TRICORN_CONFIG", config.as_path())]).await;
    tricorn(&["server"]).await.fails(2, &["config.yaml, line 2: name is also set in line 1", "line 3", "did you mean tls-san?"]);
    assert!(tricorn(&["server", "--help"]).await.ok().contains("--cluster-init"));
    let version = tricorn(&["version"]).await;
    assert!(version.err.contains("line 2") && version.ok().contains("Tricorn"));
}
