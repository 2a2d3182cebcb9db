//! A runtime that the agent does not start: CRI-O, the host's containerd, or any other that serves CRI.

use std::path::{Path, PathBuf};

use tricorn_proto::cri;

use super::info::{self, RuntimeInfo};
use super::{READY_TIMEOUT, archives, processes, wait_until_ready};
use crate::cgroup::Driver;
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::error::{Error, Result};

/// A link to the runtime's socket in the kubelet's directory, by which `tricorn image` knows that there is no containerd to ask.
const ENDPOINT_LINK: &str = "runtime-endpoint";

/// The socket of the runtime that the kubelet with this directory uses, unless that is its own containerd.
pub fn external_endpoint(root_dir: &Path) -> Option<PathBuf> {
    std::fs::read_link(root_dir.join(ENDPOINT_LINK)).ok()
}

/// Makes [`external_endpoint`] answer as `config` says.
pub(super) fn record_endpoint(config: &KubeletConfig) -> Result<()> {
    let link = config.root_dir.join(ENDPOINT_LINK);
    if link.is_symlink() {
        std::fs::remove_file(&link).map_err(Error::io("remove", &link))?;
    }
    config
        .runtime_endpoint
        .as_ref()
        .map_or(Ok(()), |endpoint| std::os::unix::fs::symlink(endpoint, &link).map_err(Error::io("create", &link)))
}

/// Waits for the runtime at `endpoint`, and asks what it can do.
pub(super) async fn connect(config: &KubeletConfig, endpoint: &Path, cri: &Cri) -> Result<RuntimeInfo> {
    if let Some(archive) = archives(&config.images_dir).first() {
        return Err(Error::Invalid(format!(
            "cannot import {} with --container-runtime-endpoint: load it with the runtime's own tool (`ctr -n k8s.io images import` or \
             `podman load`), and move it out of the images directory",
            archive.display()
        )));
    }
    // They would run twice, and nothing would ever stop the first copies.
    if !processes::shims(config).is_empty() {
        let remedy = "drain the node and reboot it before you set --container-runtime-endpoint";
        return Err(Error::Invalid(format!("pods still run on the agent's own containerd: {remedy}")));
    }
    processes::kill_stale_containerd(config).await;
    record_endpoint(config)?;
    std::fs::create_dir_all(&config.cni_conf_dir).map_err(Error::io("create", &config.cni_conf_dir))?;
    tracing::info!(endpoint = %endpoint.display(), "waiting for the container runtime");
    let version = wait_until_ready(cri).await.map_err(|error| {
        Error::Invalid(format!(
            "no CRI runtime answered at {} within {} s: start it with CRI enabled, or correct --container-runtime-endpoint: {error}",
            endpoint.display(),
            READY_TIMEOUT.as_secs()
        ))
    })?;
    let status = cri.status("the container runtime", cri::StatusRequest { verbose: true }).await?;
    let driver = match (reported_driver(cri, &status).await?, config.resources.cgroup_driver) {
        (Some(reported), Some(wanted)) if reported != wanted => {
            let driver = format!("{reported:?}").to_lowercase();
            return Err(Error::Invalid(format!("{} uses the {driver} cgroup driver: remove --cgroup-driver", version.runtime_name)));
        }
        (Some(reported), _) => reported,
        (None, _) => Driver::choose(config)?,
    };
    Ok(RuntimeInfo::new(version, &status, driver, info::host_has_selinux()))
}

async fn reported_driver(cri: &Cri, status: &cri::StatusResponse) -> Result<Option<Driver>> {
    let is_systemd = match cri.runtime_config("the container runtime", cri::RuntimeConfigRequest {}).await {
        Ok(answer) => answer.linux.map(|linux| linux.cgroup_driver() == cri::CgroupDriver::Systemd),
        // containerd 1.x shows it among the options of its default handler.
        Err(Error::Runtime { status: failure, .. }) if failure.code() == tonic::Code::Unimplemented => {
            let settings = &info::containerd_settings(status)["containerd"];
            settings["defaultRuntimeName"].as_str().map(|name| settings["runtimes"][name]["options"]["SystemdCgroup"] == true)
        }
        Err(error) => return Err(error),
    };
    Ok(is_systemd.map(|is_systemd| if is_systemd { Driver::Systemd } else { Driver::Cgroupfs }))
}

#[cfg(test)]
mod tests {
    use super::super::Runtime;
    use super::*;
    use crate::cri::fake::FakeRuntime;

    fn config(root: &Path) -> KubeletConfig {
        KubeletConfig { runtime_endpoint: Some(root.join("cri.sock")), ..crate::testing::config(root) }
    }

    async fn start(config: &KubeletConfig) -> Result<RuntimeInfo, String> {
        Runtime::start(config, &Cri::new(&config.runtime_socket())).await.map(|runtime| runtime.info).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn the_runtime_decides_the_cgroup_driver() {
        let root = tempfile::tempdir().unwrap();
        let mut config = config(root.path());
        let runtime = FakeRuntime::serve(&config.runtime_socket());
        let settings = r#"{"containerd": {"defaultRuntimeName": "a", "runtimes": {"a": {"options": {"SystemdCgroup": true}}}}}"#;
        runtime.update(|state| state.status.info.insert("config".into(), settings.into()));
        assert_eq!(start(&config).await.unwrap().cgroup_driver, Driver::Systemd);
        assert_eq!(external_endpoint(root.path()), config.runtime_endpoint);

        runtime.update(|state| state.cgroup_driver = Some(cri::CgroupDriver::Cgroupfs));
        assert_eq!(start(&config).await.unwrap().cgroup_driver, Driver::Cgroupfs);
        config.resources.cgroup_driver = Some(Driver::Systemd);
        assert_eq!(start(&config).await.unwrap_err(), "fake uses the cgroupfs cgroup driver: remove --cgroup-driver");

        record_endpoint(&crate::testing::config(root.path())).unwrap();
        assert_eq!(external_endpoint(root.path()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_runtime_and_archives_are_errors() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        assert!(start(&config).await.unwrap_err().starts_with("no CRI runtime answered at"));
        std::fs::create_dir(&config.images_dir).unwrap();
        std::fs::write(config.images_dir.join("app.tar"), "").unwrap();
        assert!(start(&config).await.unwrap_err().contains("app.tar with --container-runtime-endpoint"));
    }
}
