//! The pod network's CNI configuration: a bridge with the node's pod range, written once the range is known.
//!
//! Pods keep their addresses towards other pods; hiding what leaves the cluster behind the node's address is the
//! proxy's work, as all packet filtering is.

use std::path::Path;

use serde_json::json;

use crate::error::{Error, Result};

/// File name of the configuration.
pub const FILE: &str = "10-tricorn.conflist";
/// Where the runtime keeps what the plug-ins have said of each sandbox.
const RESULTS: &str = "/var/lib/cni/results";

/// Removes results that a loss of power has left unreadable, while no runtime writes any: it can stop a sandbox that has none, but not one of these.
pub fn drop_torn_results() {
    let ours = std::fs::read_dir(RESULTS)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|file| file.file_name().as_encoded_bytes().starts_with(b"tricorn-"));
    for path in ours.map(|file| file.path()) {
        let is_torn = std::fs::read(&path).is_ok_and(|text| serde_json::from_slice::<serde_json::Value>(&text).is_err());
        if is_torn && let Err(error) = std::fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "remove a damaged result of the pod network");
        }
    }
}

/// The configuration list for a node's pod range. `state_dir` is where addresses that are in use are remembered.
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

/// Writes the configuration where the runtime looks for it, whole or not at all. True when it was changed.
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
