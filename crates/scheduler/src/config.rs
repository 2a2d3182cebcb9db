//! The scheduler's settings, from a KubeSchedulerConfiguration. Whatever this scheduler would not honour is an error.

mod plugin_sets;
mod profile;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value, json};
use tricorn_net::Backoff;

use self::profile::ProfileFile;
use crate::SCHEDULER_NAME;
use crate::cache::PodInfo;
use crate::extender::{ExtenderFile, Extenders};
use crate::framework::Profile;
use crate::framework::args::{check_each, decode, ensure};
use crate::plugins::PLUGINS;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const DIGEST_CHARACTERS: usize = 12;
const DEFAULT_INITIAL_BACKOFF_SECONDS: u32 = 1;
const DEFAULT_MAX_BACKOFF_SECONDS: u32 = 10;

/// The scheduler's profiles and extenders. The default is upstream's: one profile, `default-scheduler`.
pub struct Config {
    pub(crate) profiles: Vec<Profile>,
    pub(crate) extenders: Extenders,
    /// The delay between a pod's attempts.
    pub(crate) backoff: Backoff,
    digest: Option<String>,
}

/// Why a KubeSchedulerConfiguration cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("failed to load the scheduler configuration {}: {problem}", path.display())]
pub struct ConfigError {
    path: PathBuf,
    problem: String,
}

/// The file, without `apiVersion` and `kind`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    profiles: Vec<ProfileFile>,
    extenders: Vec<ExtenderFile>,
    percentage_of_nodes_to_score: usize,
    pod_initial_backoff_seconds: Option<u32>,
    pod_max_backoff_seconds: Option<u32>,
    // The rest concerns kube-scheduler's process. It is accepted only with values that are true of this scheduler too.
    parallelism: Option<u32>,
    leader_election: Map<String, Value>,
    client_connection: Map<String, Value>,
    enable_profiling: bool,
    enable_contention_profiling: bool,
    delay_cache_until_active: Option<bool>,
}

impl Config {
    /// Whether any extender is configured.
    pub fn has_extenders(&self) -> bool {
        self.extenders.any()
    }

    /// Reads and checks a KubeSchedulerConfiguration in YAML or JSON, and the certificates that it names.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text)).map_err(|problem| ConfigError { path: path.to_owned(), problem })
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        // An error must not quote the file, which may contain an extender's client key.
        let options = serde_saphyr::options! { with_snippet: false, budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false } };
        let document = serde_saphyr::from_str_with_options(text.trim_start_matches('\u{feff}'), options);
        let mut document: Value = document.map_err(|error| format!("invalid YAML: {error}"))?;
        tricorn_meta::json::drop_nulls(&mut document);
        let mut fields = if let Value::Object(fields) = document { fields } else { Map::new() };
        for (key, expected) in [("apiVersion", API_VERSION), ("kind", "KubeSchedulerConfiguration")] {
            ensure(fields.shift_remove(key).is_some_and(|found| found == expected), key, format!("must be {expected}"))?;
        }
        let mut digest = tricorn_pki::sha256_hex(json!(fields).to_string().as_bytes());
        digest.truncate(DIGEST_CHARACTERS);
        decode::<File>(fields)?.build(digest)
    }

    /// Identifies the file's contents without its comments and layout, so that servers can compare theirs. The default has none.
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// The profile that schedules the pod. There is none if it names another scheduler.
    pub(crate) fn profile(&self, pod: &PodInfo) -> Option<&Profile> {
        self.profiles.iter().find(|profile| profile.name == pod.scheduler_name())
    }
}

impl Default for Config {
    fn default() -> Self {
        let stages = plugin_sets::PluginSets::default().resolve(&PLUGINS);
        Self {
            profiles: vec![Profile { name: SCHEDULER_NAME.to_owned(), percentage_of_nodes_to_score: 0, stages }],
            extenders: Extenders::default(),
            backoff: backoff(DEFAULT_INITIAL_BACKOFF_SECONDS, DEFAULT_MAX_BACKOFF_SECONDS),
            digest: None,
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.profiles.iter().map(|profile| profile.name.as_str()).collect();
        f.debug_struct("Config").field("profiles", &names).finish_non_exhaustive()
    }
}

impl File {
    fn build(mut self, digest: String) -> Result<Config, String> {
        self.check_process_settings()?;
        ensure(self.percentage_of_nodes_to_score <= 100, "percentageOfNodesToScore", "must be from 0 to 100")?;
        let initial = self.pod_initial_backoff_seconds.unwrap_or(DEFAULT_INITIAL_BACKOFF_SECONDS);
        let max = self.pod_max_backoff_seconds.unwrap_or(DEFAULT_MAX_BACKOFF_SECONDS);
        ensure(initial > 0, "podInitialBackoffSeconds", "must be greater than 0")?;
        ensure(max >= initial, "podMaxBackoffSeconds", format!("is {max}, and must be at least podInitialBackoffSeconds"))?;
        let extenders = Extenders::new(&self.extenders)?;
        if self.profiles.is_empty() {
            self.profiles.push(ProfileFile::default());
        }
        if let [only] = self.profiles.as_mut_slice() {
            only.scheduler_name.get_or_insert_with(|| SCHEDULER_NAME.to_owned());
        }
        let mut profiles: Vec<Profile> = Vec::new();
        check_each(&self.profiles, "profiles", |_, file| {
            let profile = file.build(self.percentage_of_nodes_to_score, &extenders.ignored_resources())?;
            ensure(profiles.iter().all(|other| other.name != profile.name), "schedulerName", "is the name of an earlier profile")?;
            profiles.push(profile);
            Ok(())
        })?;
        Ok(Config { profiles, extenders, backoff: backoff(initial, max), digest: Some(digest) })
    }

    fn check_process_settings(&self) -> Result<(), String> {
        // It is an upper limit, and one task filters all nodes.
        ensure(self.parallelism != Some(0), "parallelism", "must be greater than 0")?;
        for (key, value) in &self.leader_election {
            let is_true = key == "leaderElect" && *value == json!(true);
            ensure(is_true, format!("leaderElection.{key}"), "remove it: the scheduler always runs on the server that is the Raft leader")?;
        }
        if let Some(key) = self.client_connection.keys().next() {
            return Err(format!("clientConnection.{key}: remove it: the scheduler calls the API server in its own process"));
        }
        ensure(!self.enable_profiling, "enableProfiling", "remove it: there is no Go profiler")?;
        ensure(!self.enable_contention_profiling, "enableContentionProfiling", "remove it: there is no Go profiler")?;
        ensure(
            self.delay_cache_until_active != Some(false),
            "delayCacheUntilActive",
            "remove it: only the leader fills the scheduler's cache",
        )
    }
}

fn backoff(initial_seconds: u32, max_seconds: u32) -> Backoff {
    Backoff::new(Duration::from_secs(initial_seconds.into()), Duration::from_secs(max_seconds.into()))
}
