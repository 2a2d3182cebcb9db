//! One item of `profiles`.

use serde::Deserialize;
use serde_json::{Value, json};

use super::API_VERSION;
use super::plugin_sets::{PluginSets, find};
use crate::framework::Profile;
use crate::framework::args::{Args, check_each, ensure};
use crate::plugins::{PLUGINS, Registration};

const NODE_RESOURCES_FIT: &str = "NodeResourcesFit";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ProfileFile {
    pub(super) scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<usize>,
    plugins: PluginSets,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfig {
    name: String,
    #[serde(default)]
    args: Args,
}

impl ProfileFile {
    /// `ignored_resources` are those that only an extender checks.
    pub(super) fn build(&self, default_percentage: usize, ignored_resources: &[&str]) -> Result<Profile, String> {
        let name = self.scheduler_name.clone().unwrap_or_default();
        ensure(!name.is_empty(), "schedulerName", "is required")?;
        let percentage_of_nodes_to_score = self.percentage_of_nodes_to_score.unwrap_or(default_percentage);
        ensure(percentage_of_nodes_to_score <= 100, "percentageOfNodesToScore", "must be from 0 to 100")?;
        let plugins = self.configured_plugins(ignored_resources)?;
        self.plugins.check(&plugins)?;
        let profile = Profile { name, percentage_of_nodes_to_score, stages: self.plugins.resolve(&plugins) };
        self.plugins.check_result(&profile, &plugins)?;
        Ok(profile)
    }

    fn configured_plugins(&self, ignored_resources: &[&str]) -> Result<Vec<Registration>, String> {
        let (mut plugins, mut configs) = (PLUGINS.clone(), self.plugin_config.clone());
        if configs.iter().all(|config| config.name != NODE_RESOURCES_FIT) {
            configs.push(PluginConfig { name: NODE_RESOURCES_FIT.to_owned(), args: Args::new() });
        }
        check_each(&configs, "pluginConfig", |at, PluginConfig { name, args }| {
            let index = find(&plugins, name)?;
            ensure(configs[..at].iter().all(|other| other.name != *name), "name", format!("{name} is listed twice"))?;
            let mut args = args.clone();
            for (key, expected) in [("apiVersion", API_VERSION.to_owned()), ("kind", format!("{name}Args"))] {
                ensure(args.shift_remove(key).is_none_or(|found| found == expected), format!("args.{key}"), format!("must be {expected}"))?;
            }
            if name == NODE_RESOURCES_FIT
                && let Value::Array(ignored) = args.entry("ignoredResources").or_insert(json!([]))
            {
                ignored.extend(ignored_resources.iter().map(|resource| json!(resource)));
            }
            if !args.is_empty() {
                plugins[index].plugin = plugins[index].plugin.configure(args).map_err(|error| format!("args.{error}"))?;
            }
            Ok(())
        })?;
        Ok(plugins)
    }
}
