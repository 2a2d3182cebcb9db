//! containerd's `config.toml`. Every socket and directory is set, since the defaults belong to a containerd that the host may run.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::SNAPSHOTTER;
use super::handlers::{DEFAULT_HANDLER, Handler};
use crate::cgroup::Driver;
use crate::config::KubeletConfig;
use crate::images::pause;
use crate::runtime::info::Version;

/// As low as the agent's. Shims take one more, and each container has a score of its own.
const OOM_SCORE: i32 = -999;
/// containerd refuses a longer directory for its shims' sockets.
const SHIM_SOCKET_DIR_LIMIT_BYTES: usize = 42;
const DISABLED_PLUGINS: [&str; 7] = [
    "io.containerd.internal.v1.opt",
    "io.containerd.internal.v1.tracing",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.tracing.processor.v1.otlp",
];

/// What the configuration depends on besides the kubelet's own.
pub struct Settings<'a> {
    pub version: Version,
    pub driver: Driver,
    pub state_dir: &'a Path,
    pub handlers: Vec<Handler>,
    pub has_selinux: bool,
    pub may_lower_oom_score: bool,
}

impl Settings<'_> {
    /// The file: in format 2 for containerd 1.x, and in format 3, which every 2.x reads, for the others.
    pub fn to_toml(&self, config: &KubeletConfig) -> Result<String, toml::ser::Error> {
        let is_version_1 = self.version < Version(2, 0);
        let socket = text(&config.containerd_socket());
        let registry = json!({"config_path": text(&config.registry_hosts_dir())});
        let mut runtime = self.cri_runtime(config);
        // NRI would take over the host's /var/run/nri/nri.sock.
        let mut plugins = json!({"io.containerd.nri.v1.nri": {"disable": true}});
        let mut service = if is_version_1 {
            runtime["sandbox_image"] = pause::IMAGE.into();
            runtime["registry"] = registry;
            runtime["containerd"]["snapshotter"] = SNAPSHOTTER.into();
            runtime
        } else {
            let mut images = json!({"snapshotter": SNAPSHOTTER, "pinned_images": {"sandbox": pause::IMAGE}, "registry": registry});
            if self.version >= Version(2, 1) {
                // Not the transfer service, so that mirrors, credentials and errors are the same in every version.
                images["use_local_image_pull"] = true.into();
            }
            plugins["io.containerd.cri.v1.images"] = images;
            plugins["io.containerd.cri.v1.runtime"] = runtime;
            json!({})
        };
        service["stream_server_address"] = "127.0.0.1".into();
        service["stream_server_port"] = "0".into();
        plugins["io.containerd.grpc.v1.cri"] = service;
        // Otherwise they are in /run/containerd/s, under names that are hashed from our socket's path and so clash with no others.
        let shim_sockets = text(&config.run_dir.join("shims"));
        if self.version >= Version(2, 3) && shim_sockets.len() <= SHIM_SOCKET_DIR_LIMIT_BYTES {
            plugins["io.containerd.shim.v1.manager"] = json!({"socket_dir": shim_sockets});
        }
        toml::to_string(&json!({
            "version": if is_version_1 { 2 } else { 3 },
            // Without this, containerd 2.3 adds the host's /etc/containerd/conf.d.
            "imports": [],
            "root": text(&config.containerd_root()),
            "state": text(self.state_dir),
            "oom_score": if self.may_lower_oom_score { OOM_SCORE } else { 0 },
            "disabled_plugins": DISABLED_PLUGINS,
            "grpc": {"address": socket},
            "ttrpc": {"address": format!("{socket}.ttrpc")},
            "plugins": plugins,
        }))
    }

    fn cri_runtime(&self, config: &KubeletConfig) -> Value {
        let runtimes: Map<_, _> = self.handlers.iter().map(|handler| (handler.name.to_owned(), self.handler(handler, config))).collect();
        let mut runtime = json!({
            "restrict_oom_score_adj": !self.may_lower_oom_score,
            "netns_mounts_under_state_dir": true,
            "enable_unprivileged_icmp": true,
            "enable_unprivileged_ports": true,
            "enable_selinux": self.has_selinux,
            "cni": {"conf_dir": text(&config.cni_conf_dir), "max_conf_num": 1},
            "containerd": {"default_runtime_name": DEFAULT_HANDLER, "runtimes": runtimes},
        });
        if self.version >= Version(2, 1) {
            runtime["cni"]["bin_dirs"] = json!([text(&config.cni_bin_dir)]);
        } else {
            runtime["cni"]["bin_dir"] = text(&config.cni_bin_dir).into();
        }
        // It is always on in 2.x.
        if self.version == Version(1, 7) {
            runtime["enable_cdi"] = true.into();
        }
        runtime
    }

    fn handler(&self, handler: &Handler, config: &KubeletConfig) -> Value {
        match &handler.oci_runtime {
            Some(program) => json!({
                "runtime_type": handler.runtime_type,
                "options": {
                    "BinaryName": text(program),
                    "Root": text(&config.run_dir.join(handler.name)),
                    "SystemdCgroup": self.driver == Driver::Systemd,
                },
            }),
            // These isolate a pod from the host's kernel, which the host's devices would undo.
            None => json!({"runtime_type": handler.runtime_type, "privileged_without_host_devices": true}),
        }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::handlers;
    use super::*;

    fn generate(version: Version, root: &str) -> Value {
        let settings = Settings {
            version,
            driver: Driver::Systemd,
            state_dir: Path::new("/state"),
            handlers: handlers::find(Path::new("/bin/runc"), &[]),
            has_selinux: false,
            may_lower_oom_score: true,
        };
        toml::from_str(&settings.to_toml(&crate::testing::config(Path::new(root))).unwrap()).unwrap()
    }

    #[test]
    fn each_version_finds_its_settings_where_it_looks() {
        for (version, format, runtime, pause_key, cni_key) in [
            (Version(1, 6), 2, "io.containerd.grpc.v1.cri", "io.containerd.grpc.v1.cri/sandbox_image", "bin_dir"),
            (Version(2, 0), 3, "io.containerd.cri.v1.runtime", "io.containerd.cri.v1.images/pinned_images/sandbox", "bin_dir"),
            (Version(2, 3), 3, "io.containerd.cri.v1.runtime", "io.containerd.cri.v1.images/pinned_images/sandbox", "bin_dirs/0"),
        ] {
            let file = generate(version, "/a \"b\"");
            let plugin = |path: &str| file.pointer(&format!("/plugins/{path}")).unwrap().clone();
            assert_eq!((&file["version"], &file["oom_score"], &file["imports"]), (&json!(format), &json!(-999), &json!([])));
            assert_eq!(file["ttrpc"]["address"], "/a \"b\"/containerd/c.sock.ttrpc");
            assert_eq!(plugin("io.containerd.nri.v1.nri/disable"), true);
            assert_eq!(plugin(pause_key), pause::IMAGE);
            assert_eq!(plugin(&format!("{runtime}/cni/{cni_key}")), "/usr/lib/cni");
            let options = json!({"BinaryName": "/bin/runc", "Root": "/a \"b\"/run/runc", "SystemdCgroup": true});
            assert_eq!(plugin(&format!("{runtime}/containerd/runtimes/runc/options")), options);
        }
    }

    #[test]
    fn the_shims_sockets_move_only_where_containerd_accepts_it() {
        let directory = |version, root| generate(version, root)["plugins"]["io.containerd.shim.v1.manager"]["socket_dir"].clone();
        assert_eq!(directory(Version(2, 3), "/w1"), "/w1/run/shims");
        assert_eq!(directory(Version(2, 2), "/w1"), Value::Null);
        assert_eq!(directory(Version(2, 3), "/a/data/directory/with/a/very/long/path"), Value::Null);
    }
}
