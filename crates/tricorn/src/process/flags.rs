//! The flags of this process for `/flagz`, from the command line, the environment, the configuration file and the defaults.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use clap::{ArgMatches, Command};

/// Stands for a secret, as in Kubernetes.
const CLASSIFIED: &str = "CLASSIFIED";

static FLAGS: OnceLock<BTreeMap<String, String>> = OnceLock::new();
static WORKER_FLAGS: OnceLock<BTreeMap<String, String>> = OnceLock::new();

/// Records the flags of the subcommand that runs.
pub fn record(command: &Command, matches: &ArgMatches) {
    let flags = FLAGS.get_or_init(|| without_secrets(command, matches));
    WORKER_FLAGS.get_or_init(|| of_worker(command, flags));
}

/// Each flag's value by its name, without secrets.
pub fn recorded() -> BTreeMap<String, String> {
    FLAGS.get().cloned().unwrap_or_default()
}

/// Like [`recorded`], for the kubelet. A user who may read a node's settings need not be allowed to read those of the server on it.
pub fn recorded_for_worker() -> BTreeMap<String, String> {
    WORKER_FLAGS.get().cloned().unwrap_or_default()
}

/// Those of `flags` that an agent has.
pub fn of_worker(command: &Command, flags: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let names = command.find_subcommand("agent").into_iter().flat_map(Command::get_arguments).filter_map(|flag| flag.get_long());
    names.filter_map(|name| Some((name.to_owned(), flags.get(name)?.clone()))).collect()
}

/// The flags of the subcommand in `matches`. A flag is secret if `--help` hides its variable's value, or if it has a URL with credentials.
pub fn without_secrets(command: &Command, matches: &ArgMatches) -> BTreeMap<String, String> {
    let Some((name, matches)) = matches.subcommand() else { return BTreeMap::new() };
    let flags = command.find_subcommand(name).into_iter().flat_map(Command::get_arguments).filter_map(|flag| {
        let values = matches.try_get_raw(flag.get_id().as_str()).ok()?.into_iter().flatten();
        let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
        let is_secret = flag.is_hide_env_values_set() || (value.contains("://") && value.contains(['@', '?']));
        Some((flag.get_long()?.to_owned(), if is_secret { CLASSIFIED.to_owned() } else { value }))
    });
    flags.collect()
}
