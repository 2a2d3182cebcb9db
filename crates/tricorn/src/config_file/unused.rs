//! Explains the settings that have no effect on a server or an agent. Each text begins with the key.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use tricorn_cluster::ServerFile;

use super::keys::Keys;

/// These are in a server's file for the administrative commands that run beside it.
const CLIENT_KEYS: [&str; 3] = ["kubeconfig", "output", "ttl"];

/// For a key that `role` does not take. `None` for an unknown key.
pub fn foreign_key(key: &str, role: &str, keys: &Keys) -> Option<String> {
    let other_role = keys.commands(key).find(|name| ["server", "agent"].contains(name));
    let owner = other_role.or_else(|| keys.commands(key).next().filter(|_| !CLIENT_KEYS.contains(&key)))?;
    let instead = match key {
        "server" | "servers" if role == "server" => Some("join"),
        "join" => Some("server"),
        _ if other_role.is_some() => None,
        _ => keys.nearest(key, role, true),
    };
    let hint = instead.map(|instead| format!("; did you mean {instead}?")).unwrap_or_default();
    Some(format!("{key} has no effect on this {role}: it is a setting of `tricorn {owner}`{hint}"))
}

/// The settings of a new cluster that `tricorn server` was given, but will not use.
pub fn cluster_settings(server: &ArgMatches) -> Vec<(&'static str, String)> {
    let given = |key: &str| {
        let id = key.replace('-', "_");
        let values = server.try_get_raw(&id).ok()?.filter(|_| server.value_source(&id) != Some(ValueSource::DefaultValue))?;
        Some(values.map(|value| value.to_string_lossy().trim().to_owned()).collect::<Vec<_>>().join(","))
    };
    // The server itself reports a file that is damaged.
    let existing = server.try_get_one::<PathBuf>("data_dir").ok().flatten().and_then(|dir| ServerFile::read(dir).ok()?);
    let current = existing.map(|file| file.settings).map(|it| [it.cluster_cidr, it.service_cidr, it.cluster_dns, it.cluster_domain]);
    let joins = given("join").is_some() && given("cluster-init").is_none();
    let mut unused = Vec::new();
    for (index, key) in ["cluster-cidr", "service-cidr", "cluster-dns", "cluster-domain"].into_iter().enumerate() {
        let reason = match (given(key), current.as_ref().map(|values| &values[index])) {
            (Some(given), Some(current)) if !given.eq_ignore_ascii_case(current) => {
                format!("the cluster was created with {current}, which cannot be changed")
            }
            (Some(_), None) if joins => "a server that joins takes it from the cluster".to_owned(),
            _ => continue,
        };
        unused.push((key, format!("{key} has no effect: {reason}")));
    }
    unused
}
