//! A container's environment: literal values, references to ConfigMaps, Secrets, files and the pod's own fields, `$(NAME)` expansion, and
//! Service variables. Building it is pure: the caller fetches the referenced objects, and calls [`read_files`].

mod downward;
mod file;
mod services;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod};

pub use downward::{DownwardValues, field, resource_field};
pub use file::read_files;
pub use services::service_variables;

use super::spec;
use crate::pod::size_limit::SizeLimit;

/// The data of the ConfigMaps, Secrets and files that an environment refers to. `None` stands for an object that does not exist.
#[derive(Debug, Default, Clone)]
pub struct Sources {
    /// ConfigMaps by name.
    pub config_maps: BTreeMap<String, Option<BTreeMap<String, String>>>,
    /// Secrets by name.
    pub secrets: BTreeMap<String, Option<BTreeMap<String, String>>>,
    /// The values of `fileKeyRef`, by the variable's position in `env`. An optional one may be missing.
    pub files: BTreeMap<usize, String>,
}

/// The names of ConfigMaps and Secrets that a container's environment needs.
pub fn references(container: &Container) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut config_maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for from in container.env_from.iter().flatten() {
        config_maps.extend(from.config_map_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(from.secret_ref.as_ref().map(|reference| reference.name.clone()));
    }
    for source in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        config_maps.extend(source.config_map_key_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|reference| reference.name.clone()));
    }
    (config_maps, secrets)
}

/// Builds the environment. An error is the message of a CreateContainerConfigError.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    downward_values: &DownwardValues,
    services: &[(String, String)],
) -> Result<BTreeMap<String, String>, String> {
    let mut known: BTreeMap<String, String> = BTreeMap::new();
    let mut size_limit = SizeLimit::ENVIRONMENT;
    let mut set = |known: &mut BTreeMap<String, String>, name: String, value: String| {
        size_limit.take(name.len() + value.len())?;
        known.insert(name, value);
        Ok::<(), String>(())
    };
    for (name, value) in services {
        set(&mut known, name.clone(), value.clone())?;
    }
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.clone().unwrap_or_default();
        let (kind, name, optional, data) = if let Some(reference) = &from.config_map_ref {
            ("configmap", &reference.name, reference.optional, sources.config_maps.get(&reference.name))
        } else if let Some(reference) = &from.secret_ref {
            ("secret", &reference.name, reference.optional, sources.secrets.get(&reference.name))
        } else {
            continue;
        };
        match data.and_then(Option::as_ref) {
            Some(data) => data.iter().try_for_each(|(key, value)| set(&mut known, format!("{prefix}{key}"), value.clone()))?,
            None if optional == Some(true) => {}
            None => return Err(format!("{kind} \"{name}\" not found")),
        }
    }
    for (position, variable) in container.env.iter().flatten().enumerate() {
        if let Some(value) = value(pod, container, position, variable, &known, sources, downward_values)? {
            set(&mut known, variable.name.clone(), value)?;
        }
    }
    Ok(known)
}

fn value(
    pod: &Pod,
    container: &Container,
    position: usize,
    variable: &EnvVar,
    known: &BTreeMap<String, String>,
    sources: &Sources,
    downward_values: &DownwardValues,
) -> Result<Option<String>, String> {
    let Some(from) = &variable.value_from else {
        return expand(variable.value.as_deref().unwrap_or_default(), known, &mut { SizeLimit::ENVIRONMENT }).map(Some);
    };
    if let Some(reference) = &from.field_ref {
        return field(pod, &reference.field_path, downward_values).map(Some);
    }
    if let Some(reference) = &from.resource_field_ref {
        return resource_field(pod, Some(container), reference, downward_values).map(Some);
    }
    if from.file_key_ref.is_some() {
        return Ok(sources.files.get(&position).cloned());
    }
    let (kind, name, key, optional, data) = if let Some(reference) = &from.config_map_key_ref {
        ("configmap", &reference.name, &reference.key, reference.optional, sources.config_maps.get(&reference.name))
    } else if let Some(reference) = &from.secret_key_ref {
        ("secret", &reference.name, &reference.key, reference.optional, sources.secrets.get(&reference.name))
    } else {
        return Err(format!("the valueFrom of the environment variable {} names no source", variable.name));
    };
    let found = data.and_then(Option::as_ref);
    match (found.map(|data| data.get(key)), optional) {
        (Some(Some(value)), _) => Ok(Some(value.clone())),
        (_, Some(true)) => Ok(None),
        (Some(None), _) => {
            let kind = if kind == "configmap" { "ConfigMap" } else { "Secret" };
            Err(format!("couldn't find key {key} in {kind} {}/{name}", spec::namespace(pod)))
        }
        (None, _) => Err(format!("{kind} \"{name}\" not found")),
    }
}

/// Replaces `$(NAME)` by its value and `$$` by `$`. Unknown names are left as they are. The inserted values count against `size_limit`.
pub fn expand(text: &str, known: &BTreeMap<String, String>, size_limit: &mut SizeLimit) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|inner| inner.split_once(')')) {
            match known.get(name) {
                Some(value) => size_limit.take(value.len()).map(|()| out.push_str(value))?,
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_and_doubled_dollars_do_not() {
        let known = BTreeMap::from([("A".to_owned(), "1".to_owned())]);
        for (text, expanded) in [("$(A)-$(B)", "1-$(B)"), ("$$(A)", "$(A)"), ("a$", "a$"), ("$(A", "$(A"), ("x$(A)$(A)", "x11")] {
            assert_eq!(expand(text, &known, &mut { SizeLimit::COMMAND }).as_deref(), Ok(expanded));
        }
    }

    #[test]
    fn env_overrides_env_from_which_overrides_services() {
        let data = Some(BTreeMap::from([("1.a".to_owned(), "map".to_owned()), ("B".to_owned(), "$(S)".to_owned())]));
        let sources = Sources { config_maps: [("m".into(), data)].into(), ..Default::default() };
        let services = ["S", "P_B"].map(|name| (name.to_owned(), "service".to_owned()));
        let build = |env_from: serde_json::Value, source: serde_json::Value| {
            let env = serde_json::json!([{"name": "P_1.a", "value": "$(P_1.a)+$(S)+$(K)"}, {"name": "K", "valueFrom": source}]);
            let container = serde_json::from_value(serde_json::json!({"envFrom": [env_from], "env": env})).unwrap();
            let built = environment(&Pod::default(), &container, &sources, &DownwardValues::default(), &services);
            built.map_or_else(|error| error, |built| built.iter().map(|(name, value)| format!("{name}={value} ")).collect())
        };
        let all = || serde_json::json!({"prefix": "P_", "configMapRef": {"name": "m"}});
        let key = |optional: bool| serde_json::json!({"configMapKeyRef": {"name": "m", "key": "x", "optional": optional}});
        assert_eq!(build(all(), key(true)), "P_1.a=map+service+$(K) P_B=$(S) S=service ");
        assert_eq!(build(all(), key(false)), "couldn't find key x in ConfigMap default/m");
        assert_eq!(build(serde_json::json!({"secretRef": {"name": "s"}}), key(true)), "secret \"s\" not found");
    }

    #[test]
    fn an_environment_that_doubles_or_repeats_a_value_hits_the_size_limit() {
        let variable = |n: usize, value: String| EnvVar { name: format!("A{n}"), value: Some(value), ..Default::default() };
        let doubling = (1..28).map(|n| variable(n, format!("$(A{})", n - 1).repeat(2)));
        let repeating = (1..1000).map(|n| variable(n, "$(A0)".into()));
        for (first, rest) in [(1, doubling.collect::<Vec<_>>()), (100_000, repeating.collect())] {
            let container = Container { env: Some([vec![variable(0, "x".repeat(first))], rest].concat()), ..Default::default() };
            let made = environment(&Pod::default(), &container, &Sources::default(), &DownwardValues::default(), &[]);
            assert_eq!(made.err().as_deref(), Some("the environment exceeds the limit of 6 MiB"));
        }
    }
}
