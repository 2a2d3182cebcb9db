//! Keeps a worker's state across a restart of the agent. The file is in memory, so it can be written while the disk is full, and ends with
//! the containers at a reboot. Only the reason for a termination is also on disk: without it, a pod that exits with 0 at a shutdown would
//! count as succeeded after the reboot.

use std::io;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Pod;

use super::handle::Stage;
use super::{Termination, Worker};
use crate::config::KubeletConfig;
use crate::pod::observed::SyncState;
use crate::pod::spec;

/// In the pod's directory.
const TERMINATION_FILE: &str = "termination.json";

pub(super) struct Checkpoint {
    path: PathBuf,
    /// What was last read or written. Empty if there is no file.
    content: Vec<u8>,
    /// `None` once it is written, and for a static pod.
    termination_path: Option<PathBuf>,
}

impl Checkpoint {
    pub(super) fn load(config: &KubeletConfig, pod: &Pod) -> (Self, SyncState) {
        let path = config.checkpoints_dir().join("workers").join(format!("{}.json", spec::uid(pod).replace('/', "_")));
        let content = std::fs::read(&path).unwrap_or_default();
        let mut state: SyncState = serde_json::from_slice(&content).unwrap_or_else(|error| {
            if !content.is_empty() {
                tracing::warn!(path = %path.display(), %error, "ignoring a pod's unreadable checkpoint");
            }
            SyncState::default()
        });
        // Nothing replaces a static pod, so one that the kubelet has stopped gets another chance.
        if crate::sources::is_static(pod) && (state.termination.is_some() || state.completed) {
            state = SyncState::default();
        }
        let termination_path = (!crate::sources::is_static(pod)).then(|| config.pod_dir(spec::uid(pod)).join(TERMINATION_FILE));
        let on_disk = || serde_json::from_slice(&std::fs::read(termination_path.as_ref()?).ok()?).ok();
        state.termination = state.termination.or_else(on_disk);
        (Self { path, content, termination_path }, state)
    }

    /// Tried once. The disk may be full, and the pod's status soon has the reason too.
    fn save_termination(&mut self, termination: &Termination) {
        if let Some(path) = self.termination_path.take()
            && let Err(error) = serde_json::to_vec(termination).map_err(io::Error::from).and_then(|content| std::fs::write(&path, content))
        {
            tracing::debug!(path = %path.display(), %error, "failed to record why a pod is terminated");
        }
    }

    fn save(&mut self, state: &SyncState) -> io::Result<()> {
        let content = serde_json::to_vec(state)?;
        if content == self.content {
            return Ok(());
        }
        let (is_first, temporary) = (self.content.is_empty(), self.path.with_extension("new"));
        // Set first, so that a failure is logged once for each change.
        self.content = content;
        if is_first && let Some(directory) = self.path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        std::fs::write(&temporary, &self.content)?;
        std::fs::rename(&temporary, &self.path)
    }

    pub(super) fn remove(&self) {
        // A file that stays is harmless, and gone after a reboot.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Worker {
    /// Saves the state if it has changed. A pod that was never admitted has nothing on the node, and gets no file.
    pub(super) fn save_checkpoint(&mut self) {
        if self.checkpoint.content.is_empty() && self.shared.stage() != Stage::Admitted && self.observed.sandboxes.is_empty() {
            return;
        }
        if let Err(error) = self.checkpoint.save(&self.sync_state) {
            tracing::warn!(path = %self.checkpoint.path.display(), %error, "failed to write a pod's checkpoint");
        }
        if let Some(termination) = &self.sync_state.termination {
            self.checkpoint.save_termination(termination);
        }
    }
}
