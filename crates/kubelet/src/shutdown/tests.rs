//! A shutdown, announced by a fake logind on a bus of the test's own.

use std::os::fd::OwnedFd;
use std::process::Stdio;

use futures::StreamExt;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use zbus::connection::Builder;
use zbus::{Connection, MessageStream, Variant};

use super::*;
use crate::pod_manager::tests::{Host, pod};

const BUS_CONFIG: &str = r#"<busconfig><listen>ADDRESS</listen><auth>EXTERNAL</auth>
<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"#;

/// Answers like logind and systemd, and passes on the reading end of each inhibitor.
async fn serve(connection: &Connection, mut calls: MessageStream, inhibitors: mpsc::Sender<pipe::Receiver>) {
    let mut max_delay_micros = 5_000_000_u64;
    while let Some(Ok(call)) = calls.next().await {
        let header = call.header();
        let replied = match header.member().map(|member| member.as_str()) {
            Some("Get") if call.body().deserialize::<(String, String)>().unwrap().1 == "InhibitDelayMaxUSec" => {
                connection.reply(&header, &Variant::from(max_delay_micros)).await
            }
            Some("Get") => connection.reply(&header, &Variant::from(false)).await,
            Some("KillUnit") => {
                max_delay_micros = 35_000_000;
                connection.reply(&header, &()).await
            }
            Some("Inhibit") => {
                let (lock, released) = pipe::pipe().unwrap();
                let lock: OwnedFd = lock.into_blocking_fd().unwrap();
                inhibitors.send(released).await.unwrap();
                connection.reply(&header, &zbus::OwnedFd::from(lock)).await
            }
            _ => Ok(()),
        };
        replied.unwrap();
    }
}

#[tokio::test]
async fn pods_stop_in_order_before_the_host_goes_down_and_come_back_if_it_does_not() {
    let host = Host::new();
    let (address, config) = (format!("unix:path={}/bus", host.root.path().display()), host.root.path().join("bus.conf"));
    std::fs::write(&config, BUS_CONFIG.replace("ADDRESS", &address)).unwrap();
    let mut command = tokio::process::Command::new("dbus-daemon");
    command.args(["--nofork", "--print-address", "--config-file"]).arg(config).stdout(Stdio::piped()).stderr(Stdio::null());
    let Ok(mut bus) = command.kill_on_drop(true).spawn() else { return eprintln!("skipped: dbus-daemon is not installed") };
    BufReader::new(bus.stdout.take().unwrap()).read_line(&mut String::new()).await.unwrap();
    let systemd = Builder::address(&*address).name("org.freedesktop.login1").name("org.freedesktop.systemd1").build().await.unwrap();
    let (calls, (sender, mut inhibitors)) = (MessageStream::from(&systemd), mpsc::channel::<pipe::Receiver>(1));

    let (mut replica, mut critical) = (pod("replica"), pod("critical"));
    replica["metadata"]["ownerReferences"] = json!([{"kind": "ReplicaSet", "controller": true}]);
    critical["spec"]["priority"] = 2_000_000_000.into();
    [replica, critical, pod("bare")].into_iter().for_each(|pod| host.api.put("pods", pod));
    let run = host.start().await;
    let (context, drop_in) = (&run.context, host.root.path().join("logind.conf.d/tricorn.conf"));
    let announce = async |is_preparing: bool| {
        let (path, interface) = ("/org/freedesktop/login1", "org.freedesktop.login1.Manager");
        systemd.emit_signal(None::<&str>, path, interface, "PrepareForShutdown", &is_preparing).await.unwrap();
    };
    let steps = async {
        let mut inhibitor = inhibitors.recv().await.unwrap();
        assert!(std::fs::read_to_string(&drop_in).unwrap().ends_with("InhibitDelayMaxSec=35\n"));
        for name in ["replica", "critical", "bare"] {
            host.running(name).await;
        }
        announce(true).await;
        inhibitor.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(host.runtime.calls("StopContainer").last().unwrap(), "critical");
        assert!(!host.runtime.state().containers.iter().any(|container| container.is_running()));
        let [replica, bare] = ["replica", "bare"].map(|name| host.api.get("pods", name).unwrap()["status"].take());
        assert_eq!([&replica["reason"], &bare["phase"]], ["Terminated", "Running"]);
        assert_eq!(context.shutdown.admit().unwrap_err().reason, "NodeShutdown");

        announce(false).await;
        inhibitors.recv().await.unwrap();
        host.runtime.wait_for("the restart", |state| state.is_running("bare") && state.is_running("critical")).await;
        assert!(context.shutdown.admit().is_ok() && !host.runtime.state().is_running("replica"));
    };
    tokio::select! {
        () = serve(&systemd, calls, sender) => panic!("the bus was closed"),
        ended = async { follow(context, Logind::connect(Builder::address(&*address)).await?, &drop_in).await } => panic!("{ended:?}"),
        done = timeout(Duration::from_secs(20), steps) => done.unwrap(),
    }
    run.stop().await;
}
