//! Helpers for the volume tests.

mod api;

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::mount::{mount_tmpfs, unmount_below};
use super::programs::{Exit, Programs};

pub use api::FakeApi;

const NONE: Option<&str> = None;

/// A temporary directory whose mounts are removed before its files.
pub struct MountDir(TempDir);

impl MountDir {
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for MountDir {
    fn drop(&mut self) {
        unmount_below(self.path()).unwrap();
    }
}

/// Moves the calling thread, and the threads that it starts from now on, to a mount namespace of their own.
pub fn private_mounts() -> Option<MountDir> {
    match unshare(CloneFlags::CLONE_NEWNS).and_then(|()| mount(NONE, "/", NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE)) {
        Ok(()) => Some(MountDir(tempfile::tempdir().unwrap())),
        Err(error) => {
            eprintln!("skipped: mounts and ownership changes need root: {error}");
            None
        }
    }
}

pub fn bind(source: &Path, target: &Path) {
    std::fs::create_dir_all(target).unwrap();
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE).unwrap();
}

/// Writes a file, creating its directories.
pub fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

pub fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// The sorted names in a directory.
pub fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

pub fn mode_and_group(path: impl AsRef<Path>) -> (u32, u32) {
    let metadata = std::fs::metadata(path).unwrap();
    (metadata.mode() & 0o7777, metadata.gid())
}

/// Waits until a condition holds.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let holds = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(20), holds).await.is_ok(), "timed out waiting until {what}");
}

/// A pod that mounts all of its volumes.
pub fn pod(uid: &str, volumes: &Value, security_context: &Value) -> Pod {
    let mounts: Vec<_> = volumes.as_array().unwrap().iter().map(|volume| json!({"name": volume["name"], "mountPath": "/m"})).collect();
    let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": volumes, "securityContext": security_context});
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}, "spec": spec})).unwrap()
}

/// A pod whose volume `data` is the claim `claim`.
pub fn pod_with_claim(uid: &str, fs_group: Option<u32>) -> Pod {
    pod(uid, &json!([{"name": "data", "persistentVolumeClaim": {"claimName": "claim"}}]), &json!({"fsGroup": fs_group}))
}

/// Records calls instead of running programs. Its `mount` mounts a tmpfs.
#[derive(Default)]
pub struct FakePrograms {
    /// The exit code and output of `blkid`.
    pub blkid: (i32, &'static str),
    pub missing: &'static str,
    pub calls: Mutex<Vec<Vec<String>>>,
}

#[async_trait::async_trait]
impl Programs for FakePrograms {
    fn is_installed(&self, name: &str) -> bool {
        name != self.missing
    }

    async fn run(&self, name: &str, arguments: &[&OsStr], _timeout: Duration) -> Result<Exit, String> {
        let words = [name].into_iter().chain(arguments.iter().map(|argument| argument.to_str().unwrap()));
        self.calls.lock().push(words.map(str::to_owned).collect());
        if name == "mount" {
            mount_tmpfs(Path::new(arguments.last().unwrap()), None).unwrap();
        }
        let (code, output) = if name == "blkid" { self.blkid } else { (0, "") };
        Ok(Exit { code: Some(code), output: output.into(), errors: String::new() })
    }
}
