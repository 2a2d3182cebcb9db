//! The links `POD_NAMESPACE_CONTAINER-ID.log`, from whose names log collectors learn what a log belongs to.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::Pod;

use crate::KubeletConfig;
use crate::pod::spec;

const MAX_NAME_BYTES: usize = 255;
const SUFFIX: &str = ".log";
/// A younger link may dangle because its container has not started yet.
const MIN_DANGLING_AGE: Duration = Duration::from_mins(1);

fn link_path(config: &KubeletConfig, pod: &Pod, container: &str, id: &str) -> PathBuf {
    let name = format!("{}_{}_{container}-{id}", spec::name(pod), spec::namespace(pod));
    config.container_logs_dir.join(format!("{}{SUFFIX}", &name[..name.floor_char_boundary(MAX_NAME_BYTES - SUFFIX.len())]))
}

/// Links a new container's log into the directory that log collectors read.
pub fn link(config: &KubeletConfig, pod: &Pod, container: &str, id: &str, log: &Path) {
    let path = link_path(config, pod, container, id);
    if std::fs::read_link(&path).is_ok_and(|target| target == log) {
        return;
    }
    // A name that was cut short has lost the ID, and is that of the previous instance's link too.
    unlink(config, pod, container, id);
    if let Err(error) = std::fs::create_dir_all(&config.container_logs_dir).and_then(|()| std::os::unix::fs::symlink(log, &path))
        && error.kind() != ErrorKind::AlreadyExists
    {
        tracing::warn!(path = %path.display(), %error, "failed to link a container log");
    }
}

/// Removes that link.
pub fn unlink(config: &KubeletConfig, pod: &Pod, container: &str, id: &str) {
    remove(&link_path(config, pod, container, id));
}

fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to remove the link to a container log");
    }
}

/// Removes the links to logs of this node that are gone. Other programs' files in the directory stay.
pub(super) fn remove_dangling(config: &KubeletConfig, now: SystemTime) {
    for entry in std::fs::read_dir(&config.container_logs_dir).into_iter().flatten().flatten() {
        let is_old = || entry.metadata().and_then(|link| link.modified()).is_ok_and(|created| created + MIN_DANGLING_AGE < now);
        if let Ok(target) = std::fs::read_link(entry.path())
            && target.starts_with(&config.pod_logs_dir)
            && target.try_exists().is_ok_and(|exists| !exists)
            && is_old()
        {
            remove(&entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_have_upstreams_names_and_only_this_nodes_dangling_ones_are_swept() {
        let root = tempfile::tempdir().unwrap();
        let config = crate::testing::config(root.path());
        let pod = serde_json::from_value(serde_json::json!({"metadata": {"name": "web", "namespace": "shop"}})).unwrap();
        link(&config, &pod, "c", "1", root.path());
        link(&config, &pod, "c", "2", &config.pod_logs_dir.join("gone.log"));
        link(&config, &pod, "c", "3", &root.path().join("other-node/gone.log"));
        link(&config, &pod, "c", "4", &config.pod_logs_dir);
        std::fs::create_dir_all(&config.pod_logs_dir).unwrap();
        unlink(&config, &pod, "c", "1");
        let present = || [1, 2, 3, 4].map(|id| config.container_logs_dir.join(format!("web_shop_c-{id}.log")).is_symlink());
        remove_dangling(&config, SystemTime::now());
        assert_eq!(present(), [false, true, true, true]);
        remove_dangling(&config, SystemTime::now() + MIN_DANGLING_AGE * 2);
        assert_eq!(present(), [false, false, true, true]);
        assert_eq!(link_path(&config, &pod, &"c".repeat(300), "1").file_name().unwrap().len(), 255);
    }
}
