//! The CNI configuration: a bridge with the node's pod CIDRs, host ports and bandwidth limits.

use std::io;
use std::path::Path;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::PodNetworkConfig;
use crate::{BRIDGE, Error, Result};

/// File name of the configuration.
pub(super) const FILE: &str = "10-tricorn.conflist";

/// The bridge plugin does not masquerade: the pod network's own rules do, and only for traffic that leaves the cluster.
fn conflist(config: &PodNetworkConfig, pod_cidrs: &[IpNet], mtu: u32) -> String {
    let ranges: Vec<Value> = pod_cidrs.iter().map(|cidr| json!([{"subnet": cidr.to_string()}])).collect();
    let mut plugins = vec![
        json!({
            "type": "bridge",
            "bridge": BRIDGE,
            "isGateway": true,
            "isDefaultGateway": true,
            "ipMasq": false,
            "hairpinMode": true,
            "forceAddress": true,
            "mtu": mtu,
            "ipam": {"type": "host-local", "ranges": ranges, "dataDir": config.cni_state_dir.join("networks").to_string_lossy()},
        }),
        json!({"type": "portmap", "capabilities": {"portMappings": true}, "snat": true}),
    ];
    // No pod could start if the list named a plugin that is not installed.
    if config.cni_bin_dir.join("bandwidth").is_file() {
        plugins.push(json!({"type": "bandwidth", "capabilities": {"bandwidth": true}}));
    }
    json!({"cniVersion": "0.4.0", "name": "tricorn", "plugins": plugins}).to_string()
}

/// Writes the configuration atomically, unless it is current.
pub(super) fn write(config: &PodNetworkConfig, pod_cidrs: &[IpNet], mtu: u32) -> Result<()> {
    let (path, text) = (config.cni_conf_dir.join(FILE), conflist(config, pod_cidrs, mtu));
    if std::fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    for directory in [&config.cni_conf_dir, &config.cni_state_dir] {
        std::fs::create_dir_all(directory).map_err(failed("create", directory))?;
    }
    let partial = config.cni_conf_dir.join(".partial");
    std::fs::write(&partial, text).map_err(failed("write", &partial))?;
    std::fs::rename(&partial, &path).map_err(failed("write", &path))?;
    let cidrs: Vec<String> = pod_cidrs.iter().map(IpNet::to_string).collect();
    tracing::info!(cidrs = cidrs.join(","), mtu, "wrote the CNI configuration");
    Ok(())
}

/// Removes the configuration, if there is one.
pub(super) fn remove(conf_dir: &Path) -> Result<()> {
    let path = conf_dir.join(FILE);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", &path)(error)),
        _ => Ok(()),
    }
}

fn failed(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { operation: format!("{operation} {}", path.display()), source }
}
