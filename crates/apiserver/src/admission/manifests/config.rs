//! The AdmissionConfiguration file. A setting that would have no effect is refused, since it was meant to restrict something.

use super::{PLUGINS, Plugin};
use crate::auth::config_file;
use serde::Deserialize;
use serde_json::Value;
use std::path::{Path, PathBuf};
use tricorn_admission::PluginSelection;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AdmissionConfiguration {
    plugins: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    name: String,
    /// A file with the configuration, relative to this one. `configuration` takes precedence.
    path: String,
    configuration: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct PluginConfiguration {
    static_manifests_dir: String,
    kube_config_file: String,
}

/// The manifest directory of each enabled plugin that has one.
pub(super) fn read(path: &Path, selection: &PluginSelection) -> Result<Vec<(Plugin, PathBuf)>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let AdmissionConfiguration { plugins } = config_file::parse(&text, "AdmissionConfiguration")?;
    let mut directories = Vec::new();
    for (index, entry) in plugins.iter().enumerate().filter(|(_, entry)| selection.is_enabled(&entry.name)) {
        let name = &entry.name;
        let Some(plugin) = PLUGINS.into_iter().find(|plugin| plugin.name == name) else {
            return Err(format!("plugin {name:?} takes no configuration; only {} do", PLUGINS.map(|plugin| plugin.name).join(", ")));
        };
        if plugins[..index].iter().any(|earlier| earlier.name == *name) {
            return Err(format!("plugin {name:?} is listed twice; remove one"));
        }
        directories.extend(directory(path, entry, plugin).map_err(|why| format!("plugin {name:?}: {why}"))?.map(|path| (plugin, path)));
    }
    Ok(directories)
}

fn directory(file: &Path, entry: &Entry, plugin: Plugin) -> Result<Option<PathBuf>, String> {
    let text = match &entry.configuration {
        Some(configuration) => configuration.to_string(),
        None if entry.path.is_empty() => return Ok(None),
        None => {
            let path = file.parent().unwrap_or(file).join(&entry.path);
            std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?
        }
    };
    let PluginConfiguration { static_manifests_dir: directory, kube_config_file } = config_file::parse(&text, plugin.configuration)?;
    if !kube_config_file.is_empty() {
        return Err("kubeConfigFile is not supported: webhooks get no client credentials".to_owned());
    }
    match Path::new(&directory) {
        _ if directory.is_empty() => Ok(None),
        path if path.is_absolute() => Ok(Some(path.to_owned())),
        _ => Err(format!("staticManifestsDir: Invalid value: {directory:?}: must be an absolute file path")),
    }
}
