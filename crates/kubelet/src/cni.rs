//! The CNI configuration of the pod network: a bridge with the node's pod CIDR, written once that is known.
//!
//! The bridge plugin does not masquerade. The proxy owns all iptables rules, and masquerades only traffic that leaves the cluster.

use std::path::Path;

use serde_json::json;

use crate::error::{Error, Result};

/// File name of the configuration.
pub const FILE: &str = "10-tricorn.conflist";
/// Where containerd caches the CNI result of each sandbox.
const RESULTS_DIR: &str = "/var/lib/cni/results";

/// Removes cached CNI results that a power loss has corrupted. containerd can stop a sandbox without a result, but not one with a corrupt
/// result. Call this before containerd starts.
pub fn remove_corrupt_results() {
    let ours = std::fs::read_dir(RESULTS_DIR)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|file| file.file_name().as_encoded_bytes().starts_with(b"tricorn-"));
    for path in ours.map(|file| file.path()) {
        let is_corrupt = std::fs::read(&path).is_ok_and(|text| serde_json::from_slice::<serde_json::Value>(&text).is_err());
        if is_corrupt && let Err(error) = std::fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove a corrupt CNI result");
        }
    }
}

/// The configuration list for a node's pod CIDR. `host-local` keeps its address allocations in `state_dir`.
pub fn conflist(pod_cidr: &str, state_dir: &Path) -> String {
    json!({
        "cniVersion": "0.4.0",
        "name": "tricorn",
        "plugins": [
            {
                "type": "bridge",
                "bridge": "cni0",
                "isGateway": true,
                "isDefaultGateway": true,
                "ipMasq": false,
                "hairpinMode": true,
                "forceAddress": true,
                "ipam": {
                    "type": "host-local",
                    "ranges": [[{"subnet": pod_cidr}]],
                    "dataDir": state_dir.join("networks"),
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ],
    })
    .to_string()
}

/// Writes the configuration atomically, and returns whether it changed.
pub fn write(conf_dir: &Path, pod_cidr: &str, state_dir: &Path) -> Result<bool> {
    let path = conf_dir.join(FILE);
    let text = conflist(pod_cidr, state_dir);
    if std::fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(false);
    }
    std::fs::create_dir_all(conf_dir).map_err(Error::io("create", conf_dir))?;
    std::fs::create_dir_all(state_dir).map_err(Error::io("create", state_dir))?;
    let partial = conf_dir.join(".partial");
    std::fs::write(&partial, text).map_err(Error::io("write", &partial))?;
    std::fs::rename(&partial, &path).map_err(Error::io("rename to", &path))?;
    Ok(true)
}
