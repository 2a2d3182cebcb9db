//! Network namespaces for the tests of this crate and of the proxy. Its functions panic when they fail.
#![allow(clippy::expect_used)]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};

use crate::kernel::iptables::Backend;

/// A network namespace without a name. The kernel removes it when this value and all sockets and processes in it are gone.
#[derive(Debug)]
pub struct Netns {
    file: File,
}

impl Netns {
    /// A new namespace whose loopback link is up. Without the privilege for that, prints a line that starts with `skipped`.
    pub fn new() -> Option<Self> {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET).ok()?;
            Some(File::open("/proc/thread-self/ns/net").expect("open the new network namespace"))
        };
        let Some(file) = std::thread::spawn(create).join().expect("create a network namespace") else {
            eprintln!("skipped: network namespaces need root");
            return None;
        };
        let netns = Self { file };
        // Duplicate address detection would keep each IPv6 address unusable for a second.
        netns.sh("ip link set lo up; dad=/proc/sys/net/ipv6/conf/default/accept_dad; [ ! -e $dad ] || echo 0 > $dad");
        Some(netns)
    }

    /// A new namespace in which every applier chooses `backend`, because that has the chain that a kubelet leaves as a hint.
    pub fn with_backend(backend: Backend) -> Option<Self> {
        let netns = Self::new()?;
        netns.sh(&format!("iptables-{backend} -w -t mangle -N KUBE-IPTABLES-HINT"));
        Some(netns)
    }

    /// A path by which this and other processes can open the namespace.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }

    /// Runs `work` on a thread inside the namespace. The sockets, threads and processes that it creates stay inside.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            setns(&self.file, CloneFlags::CLONE_NEWNET).expect("enter the network namespace");
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a future on a new runtime inside the namespace. The tasks that it spawns end with it.
    pub fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        self.enter(|| tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime").block_on(future))
    }

    /// Runs a script with `sh -e`, and returns its standard output, or its standard error if it fails.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        let output = self.enter(|| Command::new("sh").args(["-ec", script]).output()).expect("start sh");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Runs a script that must succeed, and returns its standard output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        match self.try_sh(script) {
            Ok(output) => output,
            Err(error) => panic!("{script}: {error}"),
        }
    }

    /// Joins two namespaces with a veth pair, and sets both ends up.
    pub fn connect(&self, name: &str, other: &Netns, other_name: &str) {
        let peer = other.path();
        self.sh(&format!("ip link add name {name} type veth peer name {other_name} netns {}; ip link set dev {name} up", peer.display()));
        other.sh(&format!("ip link set dev {other_name} up"));
    }
}
