//! Which admission plugins are enabled: `--enable-admission-plugins` and `--disable-admission-plugins`.

use crate::plugins::{self, ResourceQuota};

/// The plugins that the API server implements. All are enabled by default.
const DYNAMIC_PLUGINS: [&str; 4] =
    ["MutatingAdmissionPolicy", "MutatingAdmissionWebhook", "ValidatingAdmissionPolicy", "ValidatingAdmissionWebhook"];

/// The plugins that are off unless they are named.
const OPTIONAL_PLUGINS: [&str; 6] = [
    "AlwaysPullImages",
    "DenyServiceExternalIPs",
    "ExtendedResourceToleration",
    "LimitPodHardAntiAffinityTopology",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
];

/// The changes to the default set of admission plugins.
#[derive(Clone, Debug, Default)]
pub struct PluginSelection {
    enabled: Vec<String>,
    disabled: Vec<String>,
}

impl PluginSelection {
    /// Fails for a plugin that is not implemented, or that is in both lists.
    pub fn new(enabled: Vec<String>, disabled: Vec<String>) -> Result<Self, String> {
        let mut known: Vec<&str> =
            plugins::all().iter().map(|plugin| plugin.name()).chain(DYNAMIC_PLUGINS).chain([ResourceQuota::NAME]).collect();
        known.sort_unstable();
        for (flag, names) in [("enable", &enabled), ("disable", &disabled)] {
            if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
                return Err(format!(
                    "--{flag}-admission-plugins: plugin {name:?} is unknown or not implemented; choose from {}",
                    known.join(", ")
                ));
            }
        }
        match enabled.iter().find(|name| disabled.contains(name)) {
            Some(name) => Err(format!("plugin {name:?} is in both --enable-admission-plugins and --disable-admission-plugins; remove one")),
            None => Ok(Self { enabled, disabled }),
        }
    }

    /// Whether the plugin with this name runs.
    pub fn is_enabled(&self, name: &str) -> bool {
        let is_in = |names: &[String]| names.iter().any(|named| named == name);
        is_in(&self.enabled) || !(OPTIONAL_PLUGINS.contains(&name) || is_in(&self.disabled))
    }
}
