//! A member whose disk hangs can still be ended.

use std::fs::{self, File};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tricorn_jepsen::shim::Shim;

use crate::binary;

const SOON: Duration = Duration::from_secs(60);

async fn until(what: &str, holds: impl Fn() -> bool) {
    let look = async {
        while !holds() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, look).await.expect(what);
}

/// How a member ends that gets one signal or two, and what it has said.
async fn ending(is_told_twice: bool) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    let (data, log) = (dir.path().canonicalize().unwrap().join("data"), dir.path().join("log"));
    let shim = Shim::prepare(dir.path(), &data).unwrap();
    let mut command = Command::new(binary());
    command.args(["etcd", "--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0", "--data-dir"]).arg(&data);
    command.envs(shim.environment()).env("TRICORN_LOG", "info,rocksdb=debug");
    let mut member = command.stderr(File::create(&log).unwrap()).kill_on_drop(true).spawn().unwrap();
    let (pid, said) = (Pid::from_raw(member.id().unwrap().cast_signed()), || fs::read_to_string(&log).unwrap());
    until("it serves", || said().contains("ready to serve client requests")).await;
    shim.hang(true).unwrap();
    kill(pid, Signal::SIGTERM).unwrap();
    if is_told_twice {
        until("RocksDB sets out to write", || said().contains("New memtable created")).await;
        kill(pid, Signal::SIGTERM).unwrap();
    }
    (timeout(SOON, member.wait()).await.expect("it ends").unwrap().code(), said())
}

#[tokio::test]
async fn one_signal_ends_it_after_a_while_and_two_do_at_once() {
    let ((once, said), (twice, _)) = tokio::join!(ending(false), ending(true));
    assert!(said.contains("the store has not closed"), "{said}");
    assert_eq!([once, twice], [Some(1), Some(130)]);
}
