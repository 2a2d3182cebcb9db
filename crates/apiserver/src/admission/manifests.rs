//! Webhooks and policies from manifest files: the directories that `--admission-control-config-file` names, and their reloading.

mod config;
mod objects;
#[cfg(test)]
mod tests;

use crate::auth::config_file::ConfigFile;
use crate::auth::metrics::ReloadMetrics;
use crate::blocking;
use arc_swap::{ArcSwap, ArcSwapOption};
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tricorn_admission::PluginSelection;

/// A plugin that can read manifests.
#[derive(Clone, Copy)]
struct Plugin {
    name: &'static str,
    /// The kind of its configuration.
    configuration: &'static str,
    /// The kinds that its directory may hold.
    kinds: &'static [&'static str],
}

const PLUGINS: [Plugin; 4] = [
    Plugin { name: "MutatingAdmissionWebhook", configuration: "WebhookAdmissionConfiguration", kinds: &["MutatingWebhookConfiguration"] },
    Plugin {
        name: "ValidatingAdmissionWebhook",
        configuration: "WebhookAdmissionConfiguration",
        kinds: &["ValidatingWebhookConfiguration"],
    },
    Plugin {
        name: "MutatingAdmissionPolicy",
        configuration: "MutatingAdmissionPolicyConfiguration",
        kinds: &["MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"],
    },
    Plugin {
        name: "ValidatingAdmissionPolicy",
        configuration: "ValidatingAdmissionPolicyConfiguration",
        kinds: &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
    },
];

/// The admission webhooks and policies that a server reads from files. The default has none.
#[derive(Default)]
pub struct AdmissionManifests {
    directories: Vec<Arc<Directory>>,
}

/// The manifests of one plugin.
struct Directory {
    plugin: Plugin,
    files: ConfigFile,
    /// The last valid objects, defaulted and in name order.
    objects: ArcSwap<Vec<Value>>,
}

impl AdmissionManifests {
    /// Reads an AdmissionConfiguration, and the manifests of the enabled plugins.
    ///
    /// # Errors
    /// If a file cannot be read or is invalid. The server must then not start, since it would admit what the files refuse.
    pub async fn load(path: &Path, selection: &PluginSelection) -> Result<Arc<Self>, String> {
        let configured =
            config::read(path, selection).map_err(|why| format!("--admission-control-config-file {}: {why}", path.display()))?;
        let mut directories = Vec::new();
        for (plugin, path) in configured {
            let failed = |why| format!("failed to load the manifests of {} from {}: {why}", plugin.name, path.display());
            let (files, text) = ConfigFile::open_with(&path, read_directory).await.map_err(failed)?;
            let objects = ArcSwap::from_pointee(parse(plugin, &text).map_err(failed)?);
            files.metrics.record(Some(&text));
            directories.push(Arc::new(Directory { plugin, files, objects }));
        }
        Ok(Arc::new(Self { directories }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    /// Reloads each directory when it changes.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut reloads = Vec::new();
        for directory in &self.directories {
            reloads.push(directory.files.follow(|text| std::future::ready(directory.apply(&text))));
        }
        futures::future::join_all(reloads).await;
    }

    pub(crate) fn register(&self, all: &mut Registry, server_id: &str) {
        if !self.is_empty() {
            let each = self.directories.iter().map(|directory| (directory.plugin.name, &directory.files.metrics));
            ReloadMetrics::register_by_plugin(each, all, "manifest_admission", server_id);
        }
    }

    /// The objects of the directory that holds `kind`, as `compile` turns them into what a plugin runs.
    pub(super) fn compiled<T>(&self, kind: &str, compile: impl Fn(&[Value]) -> T + Send + Sync + 'static) -> Option<FromFiles<T>> {
        let directory = self.directories.iter().find(|directory| directory.plugin.kinds.contains(&kind))?.clone();
        Some(FromFiles { directory, compile: Box::new(compile), current: ArcSwapOption::empty() })
    }
}

impl Directory {
    fn apply(&self, text: &str) -> Result<(), String> {
        blocking::run(|| parse(self.plugin, text)).map(|objects| self.objects.store(Arc::new(objects)))
    }
}

type Compile<T> = dyn Fn(&[Value]) -> T + Send + Sync;

/// Compiles the objects of a directory when a request first needs them after a reload.
pub(super) struct FromFiles<T> {
    directory: Arc<Directory>,
    compile: Box<Compile<T>>,
    current: ArcSwapOption<(Arc<Vec<Value>>, Arc<T>)>,
}

impl<T> FromFiles<T> {
    pub(super) fn load(&self) -> Arc<T> {
        let objects = self.directory.objects.load_full();
        if let Some(current) = self.current.load_full().filter(|current| Arc::ptr_eq(&current.0, &objects)) {
            return current.1.clone();
        }
        let compiled = blocking::run(|| Arc::new((self.compile)(&objects)));
        self.current.store(Some(Arc::new((objects, compiled.clone()))));
        compiled
    }
}

/// Reads all manifests as one text, a JSON object of their texts by file name, so that the directory is reloaded as a whole.
fn read_directory(path: &Path) -> Result<String, String> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(path).map_err(|error| error.to_string())? {
        let entry = entry.map_err(|error| error.to_string())?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if [".yaml", ".yml", ".json"].iter().any(|extension| name.to_lowercase().ends_with(extension)) && !entry.path().is_dir() {
            let text = std::fs::read_to_string(entry.path()).map_err(|error| format!("{name}: {error}"))?;
            files.insert(name, text);
        }
    }
    serde_json::to_string(&files).map_err(|error| error.to_string())
}

/// The objects in a result of [`read_directory`].
fn parse(plugin: Plugin, text: &str) -> Result<Vec<Value>, String> {
    objects::of_files(plugin.kinds, &serde_json::from_str(text).map_err(|error| error.to_string())?)
}
