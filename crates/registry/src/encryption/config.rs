//! The file that says what is encrypted with what: kube-apiserver's `EncryptionConfiguration`.

use super::cipher::{self, Cipher};
use super::kms::Kms;
use super::{Provider, Rule};
use base64::Engine;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;

/// How long a plug-in may take, unless the file says it.
const KMS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    resources: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    resources: Vec<String>,
    providers: Vec<Choice>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Choice {
    aescbc: Option<Keys>,
    aesgcm: Option<Keys>,
    secretbox: Option<Keys>,
    kms: Option<Plugin>,
    identity: Option<Nothing>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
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
struct Plugin {
    #[serde(default)]
    api_version: String,
    name: String,
    endpoint: String,
    timeout: Option<String>,
}

/// The resources that an entry is for. A part that is `*` stands for any.
#[derive(Debug)]
pub(super) struct Pattern {
    group: String,
    plural: String,
}

impl Pattern {
    fn read(text: &str) -> Result<Self, &'static str> {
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

/// The rules of a file. An error names the field, and never shows a key.
pub(super) fn read(text: &str) -> Result<Vec<Rule>, String> {
    let file: File = serde_yaml_ng::from_str(text).map_err(|error| without_values(&error.to_string()))?;
    if file.api_version != "apiserver.config.k8s.io/v1" || file.kind != "EncryptionConfiguration" {
        return Err("want apiVersion apiserver.config.k8s.io/v1 and kind EncryptionConfiguration".to_owned());
    }
    let mut rules: Vec<Rule> = Vec::new();
    for (number, entry) in some("resources", &file.resources)?.iter().enumerate() {
        let rule = rule(entry, &rules).map_err(|why| format!("resources[{number}].{why}"))?;
        rules.push(rule);
    }
    Ok(rules)
}

/// The parser quotes a text that stands where something else belongs, and that may be a key.
fn without_values(complaint: &str) -> String {
    match (complaint.find('"'), complaint.rfind('"')) {
        (Some(first), Some(last)) => format!("{}…{}", &complaint[..first], &complaint[last + 1..]),
        _ => complaint.to_owned(),
    }
}

fn some<'a, T>(field: &str, list: &'a [T]) -> Result<&'a [T], String> {
    if list.is_empty() { Err(format!("{field}: Required value: at least one is required")) } else { Ok(list) }
}

fn rule(entry: &Entry, before: &[Rule]) -> Result<Rule, String> {
    let mut rule = Rule { patterns: Vec::new(), providers: Vec::new() };
    for (number, text) in some("resources", &entry.resources)?.iter().enumerate() {
        let invalid = |why| format!("resources[{number}]: Invalid value: {text:?}: {why}");
        let pattern = Pattern::read(text).map_err(invalid)?;
        if before.iter().chain([&rule]).any(|earlier| earlier.covers(&pattern.group, &pattern.plural)) {
            return Err(invalid("it is masked by an earlier rule"));
        }
        rule.patterns.push(pattern);
    }
    for (number, choice) in some("providers", &entry.providers)?.iter().enumerate() {
        for provider in providers(choice).map_err(|why| format!("providers[{number}]{why}"))? {
            // What is stored says nothing but that name of its key, and AES-CBC does not notice a wrong one.
            if rule.providers.iter().any(|earlier| earlier.prefix() == provider.prefix()) {
                return Err(format!("providers[{number}]: Duplicate value: a name is given twice"));
            }
            rule.providers.push(provider);
        }
    }
    Ok(rule)
}

/// One for each key.
fn providers(choice: &Choice) -> Result<Vec<Provider>, String> {
    match (&choice.aescbc, &choice.aesgcm, &choice.secretbox, &choice.kms, &choice.identity) {
        (Some(keys), None, None, None, None) => keyed("aescbc", keys, cipher::aes_cbc, "16, 24 or 32"),
        (None, Some(keys), None, None, None) => keyed("aesgcm", keys, cipher::aes_gcm, "16, 24 or 32"),
        (None, None, Some(keys), None, None) => keyed("secretbox", keys, cipher::secretbox, "32"),
        (None, None, None, Some(plugin), None) => Ok(vec![kms(plugin).map_err(|why| format!(".kms.{why}"))?]),
        (None, None, None, None, Some(Nothing {})) => Ok(vec![Provider::Identity]),
        _ => Err(": want exactly one of aescbc, aesgcm, secretbox, kms and `identity: {}`".to_owned()),
    }
}

fn keyed(sort: &str, Keys { keys }: &Keys, make: fn(&[u8]) -> Option<Arc<dyn Cipher>>, lengths: &str) -> Result<Vec<Provider>, String> {
    let provider = |(number, key): (usize, &Key)| {
        let prefix = prefix(sort, "v1", &key.name).map_err(|why| format!(".{sort}.keys[{number}].{why}"))?;
        let secret = base64::engine::general_purpose::STANDARD.decode(key.secret.trim()).ok();
        let wrong = || format!(".{sort}.keys[{number}].secret: want {lengths} bytes in base64, as of `head -c 32 /dev/urandom | base64`");
        Ok(Provider::Key { prefix, cipher: secret.as_deref().and_then(make).ok_or_else(wrong)? })
    };
    some(&format!(".{sort}.keys"), keys)?.iter().enumerate().map(provider).collect()
}

fn kms(plugin: &Plugin) -> Result<Provider, String> {
    if plugin.api_version != "v2" {
        return Err("apiVersion: want v2: version 1 is not implemented".to_owned());
    }
    let timeout = plugin.timeout.as_deref().map_or(Ok(KMS_TIMEOUT), tricorn_meta::time::parse_duration);
    let timeout = timeout.ok().filter(|timeout| !timeout.is_zero()).ok_or("timeout: want a time such as 3s")?;
    let socket = plugin.endpoint.strip_prefix("unix://").ok_or("endpoint: want unix:///PATH")?;
    let kms = Kms::new(&plugin.name, socket, timeout).map_err(|why| format!("endpoint: {why}"))?;
    Ok(Provider::Kms { prefix: prefix("kms", "v2", &plugin.name)?, kms: Arc::new(kms) })
}

/// What stands before a value that the key of this name has sealed.
fn prefix(sort: &str, version: &str, name: &str) -> Result<String, String> {
    if name.is_empty() || name.contains(':') {
        return Err(format!("name: Invalid value: {name:?}: want a word without a colon"));
    }
    Ok(format!("{}{sort}:{version}:{name}:", super::MARK))
}
