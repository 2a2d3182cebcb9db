//! Parses and validates kube-apiserver's `EncryptionConfiguration`. The file holds keys, so errors give a field path or a line and never quote it.

use super::cipher::{self, Cipher};
use super::kms::Kms;
use super::{Provider, Rule};
use base64::Engine;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of a call to a KMS plugin, unless the file sets one.
const DEFAULT_KMS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EncryptionConfiguration {
    api_version: String,
    kind: String,
    resources: Vec<ResourceConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResourceConfiguration {
    resources: Vec<String>,
    providers: Vec<ProviderConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderConfiguration {
    aescbc: Option<KeyList>,
    aesgcm: Option<KeyList>,
    secretbox: Option<KeyList>,
    kms: Option<KmsConfiguration>,
    /// Only `identity: {}` selects plaintext. `identity:` without a value is null, and selects nothing.
    identity: Option<NoFields>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoFields {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyList {
    keys: Vec<Key>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct KmsConfiguration {
    #[serde(default)]
    api_version: String,
    name: String,
    endpoint: String,
    timeout: Option<String>,
}

/// The resources that a rule applies to. `*` matches any group or any resource.
#[derive(Debug)]
pub(super) struct Pattern {
    group: String,
    plural: String,
}

impl Pattern {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (plural, group) = text.split_once('.').unwrap_or((text, ""));
        match (plural, group) {
            _ if text.chars().any(char::is_uppercase) => Err("resource name should not contain capital letters"),
            _ if text == "*" => Err("use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"),
            ("", _) => Err("want a resource, such as secrets or deployments.apps"),
            (_, "events.k8s.io") => Err("'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead"),
            (plural, "*") if plural != "*" => Err("encrypting the same resource across groups is not supported"),
            _ => Ok(Self { group: group.to_owned(), plural: plural.to_owned() }),
        }
    }

    pub(super) fn covers(&self, group: &str, plural: &str) -> bool {
        (self.group == "*" || self.group == group) && (self.plural == "*" || self.plural == plural)
    }
}

/// Parses a configuration file into rules.
pub(super) fn parse(text: &str) -> Result<Vec<Rule>, String> {
    // The `serde_yaml!` preset reads a key without a value as an empty list or string.
    let options = serde_saphyr::serde_yaml! { with_snippet: false, budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false } };
    let file: EncryptionConfiguration =
        serde_saphyr::from_str_with_options(text.trim_start_matches('\u{feff}'), options).map_err(|error| describe_yaml_error(&error))?;
    if file.api_version != "apiserver.config.k8s.io/v1" || file.kind != "EncryptionConfiguration" {
        return Err("want apiVersion apiserver.config.k8s.io/v1 and kind EncryptionConfiguration".to_owned());
    }
    let mut rules: Vec<Rule> = Vec::new();
    for (index, entry) in non_empty("resources", &file.resources)?.iter().enumerate() {
        let rule = rule(entry, &rules).map_err(|why| format!("resources[{index}].{why}"))?;
        rules.push(rule);
    }
    Ok(rules)
}

/// Describes a parse error by its position and by what was expected. The parser's own messages quote values, field names and tags, and a
/// misplaced key can be any of those.
fn describe_yaml_error(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error;
    let problem = match error.original_error() {
        Error::SerdeUnknownField { expected, .. } if expected.is_empty() => "unknown field: expected none".to_owned(),
        Error::SerdeUnknownField { expected, .. } => format!("unknown field: expected one of {}", expected.join(", ")),
        Error::SerdeMissingField { field, .. } => format!("missing field `{field}`"),
        Error::Unexpected { expected, .. } => format!("invalid type: expected {expected}"),
        Error::SerdeInvalidType { expected, .. } => format!("invalid type: expected {expected}"),
        Error::MultipleDocuments { .. } => "the file must have only one YAML document".to_owned(),
        _ => "invalid YAML, or a field is given twice".to_owned(),
    };
    match error.location() {
        Some(at) => format!("line {}, column {}: {problem}", at.line(), at.column()),
        None => problem,
    }
}

fn non_empty<'a, T>(field: &str, list: &'a [T]) -> Result<&'a [T], String> {
    if list.is_empty() { Err(format!("{field}: Required value: at least one is required")) } else { Ok(list) }
}

fn rule(entry: &ResourceConfiguration, before: &[Rule]) -> Result<Rule, String> {
    let mut rule = Rule { patterns: Vec::new(), providers: Vec::new() };
    for (index, text) in non_empty("resources", &entry.resources)?.iter().enumerate() {
        let invalid = |why| format!("resources[{index}]: Invalid value: {why}");
        let pattern = Pattern::parse(text).map_err(invalid)?;
        if before.iter().chain([&rule]).any(|earlier| earlier.covers(&pattern.group, &pattern.plural)) {
            return Err(invalid("it is masked by an earlier rule"));
        }
        rule.patterns.push(pattern);
    }
    for (index, config) in non_empty("providers", &entry.providers)?.iter().enumerate() {
        for provider in providers(config).map_err(|why| format!("providers[{index}]{why}"))? {
            // A stored value identifies its key only by this prefix, and AES-CBC does not detect a wrong key.
            if rule.providers.iter().any(|earlier| earlier.prefix() == provider.prefix()) {
                return Err(format!("providers[{index}]: Duplicate value: a name is given twice"));
            }
            rule.providers.push(provider);
        }
    }
    Ok(rule)
}

/// Builds one provider for each key of an entry.
fn providers(config: &ProviderConfiguration) -> Result<Vec<Provider>, String> {
    match (&config.aescbc, &config.aesgcm, &config.secretbox, &config.kms, &config.identity) {
        (Some(keys), None, None, None, None) => key_providers("aescbc", keys, cipher::aes_cbc, "16, 24 or 32"),
        (None, Some(keys), None, None, None) => key_providers("aesgcm", keys, cipher::aes_gcm, "16, 24 or 32"),
        (None, None, Some(keys), None, None) => key_providers("secretbox", keys, cipher::secretbox, "32"),
        (None, None, None, Some(plugin), None) => Ok(vec![kms_provider(plugin).map_err(|why| format!(".kms.{why}"))?]),
        (None, None, None, None, Some(_)) => Ok(vec![Provider::Identity]),
        _ => Err(": want exactly one of aescbc, aesgcm, secretbox, kms and `identity: {}`".to_owned()),
    }
}

fn key_providers(
    provider_type: &str,
    KeyList { keys }: &KeyList,
    new_cipher: fn(&[u8]) -> Option<Arc<dyn Cipher>>,
    lengths: &str,
) -> Result<Vec<Provider>, String> {
    let provider = |(index, key): (usize, &Key)| {
        let prefix = prefix(provider_type, "v1", &key.name).map_err(|why| format!(".{provider_type}.keys[{index}].{why}"))?;
        let secret = base64::engine::general_purpose::STANDARD.decode(key.secret.trim()).ok();
        let invalid_secret = || {
            format!(
                ".{provider_type}.keys[{index}].secret: want {lengths} bytes in base64; generate a key with `head -c 32 /dev/urandom | base64`"
            )
        };
        Ok(Provider::Key { prefix, cipher: secret.as_deref().and_then(new_cipher).ok_or_else(invalid_secret)? })
    };
    non_empty(&format!(".{provider_type}.keys"), keys)?.iter().enumerate().map(provider).collect()
}

fn kms_provider(plugin: &KmsConfiguration) -> Result<Provider, String> {
    if plugin.api_version != "v2" {
        return Err("apiVersion: want v2: version 1 is not implemented".to_owned());
    }
    let timeout = plugin.timeout.as_deref().map_or(Ok(DEFAULT_KMS_TIMEOUT), tricorn_meta::time::parse_duration);
    let timeout = timeout.ok().filter(|timeout| !timeout.is_zero()).ok_or("timeout: want a positive duration such as 3s")?;
    let socket = plugin.endpoint.strip_prefix("unix://").ok_or("endpoint: want unix:///PATH")?;
    let kms = Kms::new(&plugin.name, socket, timeout).map_err(|why| format!("endpoint: {why}"))?;
    Ok(Provider::Kms { prefix: prefix("kms", "v2", &plugin.name)?, kms: Arc::new(kms) })
}

/// The prefix of the values that are encrypted with the key or plugin `name`.
fn prefix(provider_type: &str, version: &str, name: &str) -> Result<String, String> {
    if name.is_empty() || name.contains(':') {
        return Err("name: Invalid value: must not be empty or contain a colon".to_owned());
    }
    Ok(format!("{}{provider_type}:{version}:{name}:", super::ENCRYPTED_PREFIX))
}
