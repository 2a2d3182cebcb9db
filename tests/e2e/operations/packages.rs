//! The packages, the notifications for systemd, and `tricorn doctor`. `make test-systemd` runs the packages under systemd.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tricorn_e2e::{binary, free_ports, run, single_server, within};

const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn both_packages_have_the_program_with_its_units_and_manuals() {
    let dir = tempfile::tempdir().unwrap();
    let script = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("../deploy/package");
    // A small program stands in for the binary, which would take long to compress.
    let packed = run(script, &[Path::new("/bin/true"), dir.path()], &[("NATIVE", &binary())]).await.ok();
    let (deb, tarball) = packed.trim().split_once('\n').unwrap();
    let root = dir.path().join("root");

    run("dpkg-deb", &["--extract", deb, root.to_str().unwrap()], &[]).await.ok();
    run("tar", &["--extract", "--file", tarball, "--directory", dir.path().to_str().unwrap()], &[]).await.ok();
    let install = Path::new(tarball.strip_suffix(".tar.gz").unwrap()).join("install");
    run::<&str>(&install, &[], &[("DESTDIR", &root)]).await.fails(1, &["a package has installed"]);
    std::fs::remove_file(root.join("usr/bin/tricorn")).unwrap();
    run::<&str>(&install, &[], &[("DESTDIR", &root)]).await.ok();

    for prefix in ["usr", "usr/local"] {
        let read = |file: &str| String::from_utf8_lossy(&std::fs::read(root.join(prefix).join(file)).unwrap()).into_owned();
        assert!(read("lib/systemd/system/tricorn-agent.service").contains(&format!("\nExecStart=/{prefix}/bin/tricorn agent\n")));
        assert!(read("share/bash-completion/completions/tricorn").contains("--cluster-init"));
        assert!(read("share/doc/tricorn/config.yaml").contains("cluster-init"));
        assert!(!read("share/man/man1/tricorn.1.gz").is_empty());
    }
    let list = std::fs::read_to_string(root.join("usr/local/share/tricorn/files")).unwrap();
    assert!(list.contains("/usr/local/bin/tricorn\n") && list.lines().all(|file| root.join(&file[1..]).is_file()), "{list}");
}

/// Starts a process as systemd would, and returns it with the last status that it sent before it reported its start.
async fn start_service(dir: &Path, arguments: &[String]) -> (Child, String) {
    let path = dir.join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let service = Command::new(binary()).args(arguments).env("NOTIFY_SOCKET", &path).stderr(Stdio::null()).kill_on_drop(true).spawn();
    let (mut status, mut buffer) = (String::new(), [0; 1024]);
    loop {
        let length = within("a notification", DEADLINE, socket.recv(&mut buffer)).await.unwrap();
        for line in str::from_utf8(&buffer[..length]).unwrap().lines() {
            match line.strip_prefix("STATUS=") {
                Some(text) => text.clone_into(&mut status),
                None if line == "READY=1" => return (service.unwrap(), status),
                None => panic!("unexpected notification {line}"),
            }
        }
    }
}

#[tokio::test]
async fn a_server_reports_its_start_when_it_is_ready_or_has_waited_for_other_servers() {
    let (first_dir, second_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data, (arguments, _)) = (first_dir.path().join("data"), single_server::arguments(&first_dir.path().join("data")));
    let (mut first, status) = start_service(first_dir.path(), &arguments).await;
    assert_eq!(status, "ready");

    first.kill().await.unwrap();
    let port = arguments.iter().skip_while(|argument| *argument != "--api-port").nth(1).unwrap();
    let (mut joining, _) = single_server::arguments(&second_dir.path().join("data"));
    joining.retain(|argument| argument != "--cluster-init");
    joining.extend([format!("--join=https://127.0.0.1:{port}"), format!("--token-file={}", data.join("token/server").display())]);
    let (mut second, status) = start_service(second_dir.path(), &joining).await;
    assert_eq!(status, "waiting for a quorum of servers");
    second.kill().await.unwrap();
}

#[tokio::test]
async fn the_doctor_names_a_taken_port_and_its_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let [api, etcd, peer] = free_ports();
    let host = ["doctor", "server", "--data-dir", dir.path().to_str().unwrap(), "--bind-address", "127.0.0.1", "-o", "json"];
    let arguments = [&host[..], &["--api-port", &api, "--etcd-port", &etcd, "--peer-port", &peer]].concat();
    run(binary(), &arguments, &[]).await.ok();

    let _taken = std::net::TcpListener::bind(format!("127.0.0.1:{etcd}")).unwrap();
    let output = run(binary(), &arguments, &[]).await;
    let findings: Vec<Value> = serde_json::from_str(&output.out).unwrap();
    output.fails(1, &["1 of"]);
    let failed = findings.iter().find(|finding| finding["outcome"] == "failed").unwrap();
    assert_eq!(failed["check"], format!("port {etcd}"));
    assert!(failed["remedy"].as_str().unwrap().contains("--etcd-port"));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
