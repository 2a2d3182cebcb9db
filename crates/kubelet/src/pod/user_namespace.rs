//! The host IDs of pods that run in user namespaces.
//!
//! A pod's range is recorded only in its directory, so it survives a restart of the kubelet and is free once the directory is gone. The
//! runtime maps the IDs of every mount, so files on the host have the owners that the pod sees, whichever range it has.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tricorn_proto::cri;

use super::spec;
use crate::config::KubeletConfig;
use crate::error::{Error, Result};

/// The size of a block, which is the range of one pod.
const IDS_PER_POD: u32 = 1 << 16;
/// All blocks but the host's own and the last, which ends in the invalid ID -1.
const ALL_BLOCKS: Range<u32> = 1..u32::MAX / IDS_PER_POD;
/// If this user exists, pods get its subordinate IDs.
const SUBORDINATE_USER: &str = "kubelet";
/// The file in a pod's directory that holds its first host ID.
const RECORD_FILE: &str = "userns";

/// Whether the pod asks for a user namespace.
pub fn is_requested(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false))
}

/// Gives each pod with `hostUsers: false` a range of its own.
#[derive(Debug)]
pub struct UserNamespaces {
    pods_dir: PathBuf,
    /// Held from the search for a free block until it is recorded.
    allocating: Mutex<()>,
}

impl UserNamespaces {
    /// Uses the ranges that are recorded in the pods' directories.
    pub fn new(config: &KubeletConfig) -> Result<Self> {
        Ok(Self { pods_dir: config.pods_dir(), allocating: Mutex::new(()) })
    }

    /// The user namespace for a new sandbox, if the pod asks for one. The pod's directory must exist.
    pub fn allocate(&self, pod: &Pod) -> Result<Option<cri::UserNamespace>> {
        if !is_requested(pod) {
            return Ok(None);
        }
        Ok(Some(mapping(self.allocate_from(spec::uid(pod), configured_blocks()?)?)))
    }

    /// The user namespace of the pod's current sandbox. A sandbox from before Tricorn had user namespaces has none, whatever the spec says.
    pub fn get(&self, pod: &Pod) -> Result<Option<cri::UserNamespace>> {
        if !is_requested(pod) {
            return Ok(None);
        }
        Ok(read_record(&self.record(spec::uid(pod)))?.map(mapping))
    }

    /// Frees the range of a pod that will not run again, but keeps its directory.
    pub fn release(&self, pod_uid: &str) {
        let path = self.record(pod_uid);
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to free a pod's user IDs; they are freed when the pod is deleted");
        }
    }

    fn record(&self, pod_uid: &str) -> PathBuf {
        self.pods_dir.join(pod_uid).join(RECORD_FILE)
    }

    /// Returns the pod's first host ID.
    fn allocate_from(&self, pod_uid: &str, blocks: Range<u32>) -> Result<u32> {
        let (_allocating, own) = (self.allocating.lock(), self.record(pod_uid));
        let mut used = HashSet::new();
        let pods = std::fs::read_dir(&self.pods_dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        for path in pods.map_err(Error::io("list", &self.pods_dir))?.iter().map(|entry| entry.path().join(RECORD_FILE)) {
            match read_record(&path) {
                Ok(Some(first)) if path == own && blocks.contains(&(first / IDS_PER_POD)) => return Ok(first),
                Ok(first) => used.extend(first.map(|first| first / IDS_PER_POD)),
                // A crash left it incomplete, so no running sandbox has its range.
                Err(Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        // The lowest blocks are the likeliest to belong to the host's users, so the search does not always begin there.
        let start = rand::random_range(blocks.clone());
        let free = (start..blocks.end).chain(blocks.start..start).find(|block| !used.contains(block)).ok_or_else(|| {
            let count = blocks.len();
            Error::Invalid(format!("spec.hostUsers: all {count} ID ranges are in use; give {SUBORDINATE_USER} more in /etc/subuid"))
        })?;
        let first = free * IDS_PER_POD;
        std::fs::write(&own, format!("{first}\n")).map_err(Error::io("write", &own))?;
        Ok(first)
    }
}

fn read_record(path: &Path) -> Result<Option<u32>> {
    match std::fs::read(path) {
        Ok(bytes) => {
            let first = String::from_utf8_lossy(&bytes).strip_suffix('\n').and_then(|number| number.parse().ok());
            let first = first.filter(|first| *first >= IDS_PER_POD);
            first.map(Some).ok_or_else(|| Error::Invalid(format!("{} does not hold a host ID; recreate the pod", path.display())))
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}

fn mapping(first_host_id: u32) -> cri::UserNamespace {
    let ids = vec![cri::IdMapping { host_id: first_host_id, container_id: 0, length: IDS_PER_POD }];
    cri::UserNamespace { mode: cri::NamespaceMode::Pod as i32, uids: ids.clone(), gids: ids }
}

/// The blocks that pods may have. Never empty.
fn configured_blocks() -> Result<Range<u32>> {
    let user = nix::unistd::User::from_name(SUBORDINATE_USER);
    let user = user.map_err(|error| Error::Invalid(format!("failed to look up the user {SUBORDINATE_USER}: {error}")))?;
    let Some(user) = user else { return Ok(ALL_BLOCKS) };
    let read = |path: &str| std::fs::read_to_string(path).map_err(Error::io("read", Path::new(path)));
    subordinate_blocks(&read("/etc/subuid")?, &read("/etc/subgid")?, user.uid.as_raw()).ok_or_else(|| {
        Error::Invalid(format!(
            "spec.hostUsers: /etc/subuid and /etc/subgid must give the user {SUBORDINATE_USER} one and the same range, \
             whose start and length are positive multiples of {IDS_PER_POD}"
        ))
    })
}

fn subordinate_blocks(subuid: &str, subgid: &str, user_id: u32) -> Option<Range<u32>> {
    let only_range = |text: &str| {
        let entries = text.lines().filter_map(|line| line.trim().split_once(':'));
        let mut ranges = entries.filter(|(owner, _)| *owner == SUBORDINATE_USER || owner.parse() == Ok(user_id));
        let (first, count) = ranges.next().filter(|_| ranges.next().is_none())?.1.split_once(':')?;
        first.parse::<u32>().ok().zip(count.parse::<u32>().ok())
    };
    let (first, count) = only_range(subuid).filter(|range| only_range(subgid) == Some(*range))?;
    let blocks = first / IDS_PER_POD..(first / IDS_PER_POD + count / IDS_PER_POD).min(ALL_BLOCKS.end);
    (first > 0 && first.is_multiple_of(IDS_PER_POD) && count.is_multiple_of(IDS_PER_POD) && !blocks.is_empty()).then_some(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_pods(root: &Path, uids: &[&str]) -> UserNamespaces {
        let config = crate::testing::config(root);
        uids.iter().for_each(|uid| std::fs::create_dir_all(config.pod_dir(uid)).unwrap());
        UserNamespaces::new(&config).unwrap()
    }

    #[test]
    fn a_range_belongs_to_one_pod_across_restarts_until_the_pod_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let before = with_pods(root.path(), &["a", "b", "c", "d"]);
        let [a, b] = ["a", "b"].map(|uid| before.allocate_from(uid, 4..6).unwrap());
        assert_eq!([a.min(b), a.max(b)], [4 << 16, 5 << 16]);

        let after = with_pods(root.path(), &[]);
        assert_eq!(after.allocate_from("a", 4..6).unwrap(), a);
        assert!(after.allocate_from("c", 4..6).unwrap_err().to_string().contains("all 2 ID ranges are in use"));
        std::fs::remove_dir_all(after.pods_dir.join("b")).unwrap();
        assert_eq!(after.allocate_from("c", 4..6).unwrap(), b);
        after.release("a");
        assert_eq!(after.allocate_from("d", 4..6).unwrap(), a);
    }

    #[test]
    fn an_incomplete_record_is_replaced_for_a_new_sandbox_and_never_used() {
        let root = tempfile::tempdir().unwrap();
        let namespaces = with_pods(root.path(), &["a"]);
        let pod = serde_json::from_value(serde_json::json!({"metadata": {"uid": "a"}, "spec": {"hostUsers": false}})).unwrap();
        for damaged in ["", "131072", "0\n"] {
            std::fs::write(namespaces.record("a"), damaged).unwrap();
            assert!(namespaces.get(&pod).is_err(), "{damaged:?}");
            namespaces.allocate_from("a", 7..8).unwrap();
            assert_eq!(namespaces.get(&pod).unwrap(), Some(mapping(7 << 16)));
        }
    }

    #[test]
    fn subordinate_ids_must_be_one_aligned_range() {
        for (text, blocks) in [
            ("alice:100000:65536\nkubelet:655360:131072\n", Some(10..12)),
            ("999:65536:4294901760", Some(ALL_BLOCKS)),
            ("alice:655360:65536", None),
            ("kubelet:100000:65536", None),
            ("kubelet:0:131072", None),
            ("kubelet:65536:0", None),
            ("kubelet:65536:65536\nkubelet:655360:65536", None),
        ] {
            assert_eq!(subordinate_blocks(text, text, 999), blocks, "{text}");
        }
        assert_eq!(subordinate_blocks("kubelet:65536:65536", "kubelet:131072:65536", 999), None);
    }
}
