//! A member whose disk hangs can still be stopped.

use std::fs::{self, File};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tricorn_jepsen::shim::Shim;

use crate::binary;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn until(what: &str, holds: impl Fn() -> bool) {
    let look = async {
        while !holds() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, look).await.expect(what);
}

/// Sends one or two SIGTERMs to a member with a hung disk. Returns its exit code and log.
async fn terminate(signal_twice: bool) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    let (data, log) = (dir.path().canonicalize().unwrap().join("data"), dir.path().join("log"));
    let shim = Shim::prepare(dir.path(), &data).unwrap();
    let mut command = Command::new(binary());
    command.args(["etcd", "--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0", "--data-dir"]).arg(&data);
    command.envs(shim.environment()).env("TRICORN_LOG", "info,rocksdb=debug");
    let mut member = command.stderr(File::create(&log).unwrap()).kill_on_drop(true).spawn().unwrap();
    let (pid, read_log) = (Pid::from_raw(member.id().unwrap().cast_signed()), || fs::read_to_string(&log).unwrap());
    until("the member is ready", || read_log().contains("ready to serve client requests")).await;
    shim.hang(true).unwrap();
    kill(pid, Signal::SIGTERM).unwrap();
    if signal_twice {
        until("RocksDB starts a flush", || read_log().contains("New memtable created")).await;
        kill(pid, Signal::SIGTERM).unwrap();
    }
    (timeout(TIMEOUT, member.wait()).await.expect("the member exits").unwrap().code(), read_log())
}

#[tokio::test]
async fn one_signal_exits_after_a_timeout_and_two_exit_at_once() {
    let ((once, read_log), (twice, _)) = tokio::join!(terminate(false), terminate(true));
    assert!(read_log.contains("the store has not closed"), "{read_log}");
    assert_eq!([once, twice], [Some(1), Some(130)]);
}
