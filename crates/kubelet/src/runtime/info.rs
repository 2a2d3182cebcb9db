//! What a runtime can do. A runtime ignores the fields of CRI that it does not know, so nothing is assumed that it does not report, unless
//! its version is known to have it.

use std::collections::BTreeMap;
use std::path::Path;

use tricorn_proto::cri;

use crate::cgroup::Driver;

/// What the runtime is and can do.
#[derive(Debug, Clone, Default)]
pub struct RuntimeInfo {
    /// Its name in container IDs, such as `containerd` or `cri-o`.
    pub name: String,
    /// Its version.
    pub version: String,
    /// The cgroup driver that it uses.
    pub cgroup_driver: Driver,
    /// Its handlers by name; the default one has the empty name. `None` if they are unknown, and the runtime itself refuses a wrong one.
    pub handlers: Option<BTreeMap<String, cri::RuntimeHandlerFeatures>>,
    /// Whether it enforces `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
    /// Whether it mounts images as volumes, with subpaths.
    pub image_volumes: bool,
    /// Whether it applies SELinux labels.
    pub selinux: bool,
    /// Whether it gives containers their CDI devices.
    pub cdi: bool,
}

impl RuntimeInfo {
    /// Reads the runtime's answers to `Version` and to a verbose `Status`.
    pub(super) fn new(version: cri::VersionResponse, status: &cri::StatusResponse, cgroup_driver: Driver, host_has_selinux: bool) -> Self {
        let is_at_least = |name: &str, least| version.runtime_name == name && Version::parse(&version.runtime_version) >= Some(least);
        let settings = containerd_settings(status);
        let reported = status.runtime_handlers.iter().map(|handler| (handler.name.clone(), handler.features.unwrap_or_default()));
        // containerd 1.x reports no handlers, and has none of their features.
        let configured = settings["containerd"]["runtimes"].as_object().map(|runtimes| {
            runtimes.keys().cloned().chain([String::new()]).map(|name| (name, cri::RuntimeHandlerFeatures::default())).collect()
        });
        // These two take CDI devices only from annotations.
        let release = version.runtime_version.trim_start_matches('v').split(['-', '+', '~']).next();
        let ignores_cdi = version.runtime_name == "containerd" && matches!(release, Some("1.7.0" | "1.7.1"));
        Self {
            handlers: if status.runtime_handlers.is_empty() { configured } else { Some(reported.collect()) },
            supplemental_groups_policy: status.features.is_some_and(|features| features.supplemental_groups_policy),
            // containerd 2.1 mounts the whole image in place of a subpath.
            image_volumes: is_at_least("containerd", Version(2, 2)) || is_at_least("cri-o", Version(1, 33)),
            selinux: host_has_selinux && (settings["enableSelinux"] == true || version.runtime_name == "cri-o"),
            cdi: !ignores_cdi
                && settings["enableCDI"]
                    .as_bool()
                    .unwrap_or(is_at_least("containerd", Version(2, 0)) || is_at_least("cri-o", Version(1, 28))),
            name: version.runtime_name,
            version: version.runtime_version,
            cgroup_driver,
        }
    }
}

/// The CRI settings that containerd shows in its verbose status. Null for another runtime.
pub(super) fn containerd_settings(status: &cri::StatusResponse) -> serde_json::Value {
    status.info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Whether SELinux is on, with a policy for containers. Without one, a runtime has no labels to give them.
pub(super) fn host_has_selinux() -> bool {
    let policies = std::fs::read_dir("/etc/selinux").into_iter().flatten().flatten();
    let mut contexts = policies.map(|policy| policy.path().join("contexts/lxc_contexts"));
    Path::new("/sys/fs/selinux/enforce").exists()
        && (Path::new("/usr/share/containers/selinux/contexts").exists() || contexts.any(|file| file.exists()))
}

/// A major and a minor version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub u32, pub u32);

impl Version {
    /// Parses `v2.1.4`, `1.6.20~ds1` and the like.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim_start_matches('v').split(['.', '-', '+', '~']);
        Some(Self(numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(name: &str, version: &str, status: &cri::StatusResponse) -> RuntimeInfo {
        let version = cri::VersionResponse { runtime_name: name.into(), runtime_version: version.into(), ..Default::default() };
        RuntimeInfo::new(version, status, Driver::default(), true)
    }

    #[test]
    fn image_volumes_need_a_version_that_knows_subpaths() {
        for (name, version, expected) in [
            ("containerd", "1.6.20~ds1", false),
            ("containerd", "v2.1.9", false),
            ("containerd", "2.10.0+unknown", true),
            ("containerd", "main", false),
            ("cri-o", "1.32.1", false),
            ("cri-o", "1.36.0", true),
            ("other", "9.0.0", false),
        ] {
            assert_eq!(info(name, version, &Default::default()).image_volumes, expected, "{name} {version}");
        }
    }

    #[test]
    fn cdi_needs_containerd_1_7_2() {
        let status = cri::StatusResponse { info: [("config".into(), r#"{"enableCDI": true}"#.into())].into(), ..Default::default() };
        assert_eq!(["v1.7.1", "1.7.2", "1.7.12~ds1"].map(|version| info("containerd", version, &status).cdi), [false, true, true]);
    }

    #[test]
    fn handlers_that_are_only_configured_have_no_features() {
        let settings = r#"{"containerd": {"runtimes": {"runc": {}}}, "enableSelinux": true}"#;
        let mut status = cri::StatusResponse { info: [("config".into(), settings.into())].into(), ..Default::default() };
        let old = info("containerd", "1.6.20", &status);
        assert_eq!(old.handlers, Some(["", "runc"].map(|name| (name.to_owned(), Default::default())).into()));
        assert!(old.selinux && !old.cdi && !old.supplemental_groups_policy);

        let features = cri::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        status.runtime_handlers.push(cri::RuntimeHandler { name: String::new(), features: Some(features) });
        assert_eq!(info("containerd", "2.0.0", &status).handlers, Some([(String::new(), features)].into()));
        assert_eq!(info("other", "1.0.0", &Default::default()).handlers, None);
    }
}
