//! Registry credentials, and the keyring that a pod's `imagePullSecrets` make.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;

use super::reference::{DOCKER_HUB, DOCKER_HUB_INDEX};

/// A username and password, or an OAuth refresh token.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Credential {
    /// Empty if there is an identity token.
    pub username: String,
    /// The password, or the identity token if there is no username.
    pub secret: String,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Credential").finish_non_exhaustive()
    }
}

impl Credential {
    /// Decodes an `auth` field. The error does not quote it.
    pub fn from_auth(auth: &str) -> Result<Self, &'static str> {
        // `base64` wraps its output, and long tokens are often encoded with it.
        let decoded = STANDARD_PAD_INDIFFERENT.decode(auth.split_whitespace().collect::<String>()).ok();
        let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
        match text.split_once(':') {
            Some((username, password)) => Ok(Self { username: username.into(), secret: password.into() }),
            None => Err("`auth` must be the base64 encoding of USERNAME:PASSWORD"),
        }
    }
}

/// The Secret that a credential came from.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SecretId {
    /// Its name.
    pub name: String,
    /// Its UID.
    pub uid: String,
}

/// One entry of a Docker configuration file. Go's JSON decoder ignores case, and some tools write the keys capitalized.
#[derive(Deserialize)]
struct DockerEntry {
    #[serde(alias = "Username")]
    username: Option<String>,
    #[serde(alias = "Password")]
    password: Option<String>,
    #[serde(alias = "Auth")]
    auth: Option<String>,
}

#[derive(Deserialize)]
struct DockerConfig {
    #[serde(alias = "Auths")]
    auths: Option<BTreeMap<String, DockerEntry>>,
}

/// Credentials by the pattern of the repositories that they are for: `host[:port][/path]`.
#[derive(Debug, Default)]
pub struct Keyring(BTreeMap<String, Vec<(Credential, SecretId)>>);

impl Keyring {
    /// Adds the entries of a Secret of type `kubernetes.io/dockerconfigjson` or `kubernetes.io/dockercfg`. The error quotes no credential.
    pub fn add(&mut self, secret: &Secret) -> Result<(), String> {
        let data = |key: &str| secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |bytes| &bytes.0);
        let entries = match secret.type_.as_deref().unwrap_or("Opaque") {
            "kubernetes.io/dockerconfigjson" => serde_json::from_slice(data(".dockerconfigjson")).map(|config: DockerConfig| config.auths),
            "kubernetes.io/dockercfg" => serde_json::from_slice(data(".dockercfg")),
            other => return Err(format!("its type is {other}, not kubernetes.io/dockerconfigjson")),
        };
        let entries = entries.map_err(|error| format!("not a Docker configuration at line {}, column {}", error.line(), error.column()))?;
        let id = SecretId { name: secret.metadata.name.clone().unwrap_or_default(), uid: secret.metadata.uid.clone().unwrap_or_default() };
        let mut problem = Ok(());
        for (location, entry) in entries.unwrap_or_default() {
            let plain = Credential { username: entry.username.unwrap_or_default(), secret: entry.password.unwrap_or_default() };
            match entry.auth.filter(|auth| !auth.is_empty()).map_or(Ok(plain), |auth| Credential::from_auth(&auth)) {
                Ok(credential) if credential.username.is_empty() => {}
                Ok(credential) => self.0.entry(pattern(&location)).or_default().push((credential, id.clone())),
                Err(error) => problem = Err(error.to_owned()),
            }
        }
        problem
    }

    /// The credentials for a repository, most specific pattern first, and in the order of the Secrets for one pattern.
    pub fn lookup(&self, registry: &str, repository: &str) -> Vec<&(Credential, SecretId)> {
        let matching = self.0.iter().rev().filter(|(pattern, _)| matches(pattern, registry, repository));
        let found: Vec<_> = matching.flat_map(|(_, credentials)| credentials).collect();
        if found.is_empty() && registry == DOCKER_HUB { self.0.get(DOCKER_HUB_INDEX).into_iter().flatten().collect() } else { found }
    }
}

/// The key of a Docker configuration entry without its scheme and API version.
fn pattern(location: &str) -> String {
    let location = location.strip_prefix("https://").or_else(|| location.strip_prefix("http://")).unwrap_or(location);
    let (host, path) = location.split_once('/').unwrap_or((location, ""));
    match path.strip_prefix("v1/").or_else(|| path.strip_prefix("v2/")).unwrap_or(path) {
        "" => host.to_owned(),
        path => format!("{host}/{path}"),
    }
}

/// The ports are equal, each DNS label matches, and the pattern's path is a prefix of the repository.
fn matches(pattern: &str, registry: &str, repository: &str) -> bool {
    let (host, path) = pattern.split_once('/').unwrap_or((pattern, ""));
    let [(globs, wanted_port), (labels, port)] = [host, registry].map(|host| host.rsplit_once(':').unwrap_or((host, "")));
    wanted_port == port
        && repository.starts_with(path)
        && globs.split('.').count() == labels.split('.').count()
        && globs.split('.').zip(labels.split('.')).all(|(glob, label)| matches_glob(glob, label))
}

fn matches_glob(glob: &str, label: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else { return glob == label };
    let (infixes, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let middle = label.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    middle.and_then(|middle| infixes.split('*').try_fold(middle, |rest, infix| Some(rest.split_once(infix)?.1))).is_some()
}

#[cfg(test)]
pub(super) mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;

    fn secret(name: &str, kind: &str, content: &Value) -> Secret {
        let header = json!({"metadata": {"name": name, "uid": format!("uid-{name}")}, "type": format!("kubernetes.io/{kind}")});
        let data = [(format!(".{kind}"), ByteString(content.to_string().into()))].into();
        Secret { data: Some(data), ..serde_json::from_value(header).unwrap() }
    }

    /// One Secret for each location and user, named after the user.
    pub fn keyring(entries: &[(&str, &str)]) -> Keyring {
        let mut keyring = Keyring::default();
        for &(location, user) in entries {
            keyring.add(&secret(user, "dockerconfigjson", &json!({"auths": {location: {"username": user, "password": "p"}}}))).unwrap();
        }
        keyring
    }

    fn users(keyring: &Keyring, image: &str) -> Vec<String> {
        let (registry, repository) = image.split_once('/').unwrap();
        keyring.lookup(registry, repository).into_iter().map(|(credential, _)| credential.username.clone()).collect()
    }

    #[test]
    fn entries_match_by_host_port_and_path() {
        for (location, image, is_match) in [
            ("r.test", "r.test/a", true),
            ("https://r.test/v2/", "r.test/a", true),
            ("http://r.test:5000/", "r.test:5000/a", true),
            ("r.test", "r.test:5000/a", false),
            ("r.test", "r.test.other.test/a", false),
            ("r.test", "sub.r.test/a", false),
            ("*.r.test", "sub.r.test/a", true),
            ("*.r.test", "a.b.r.test/a", false),
            ("*.r.test", "r.test/a", false),
            ("eu-*-x*.test", "eu-west-x1.test/a", true),
            ("ab*ba.test", "aba.test/a", false),
            ("r.test/team", "r.test/team/a", true),
            ("r.test/v1/team", "r.test/team/a", true),
            ("r.test/team", "r.test/other/a", false),
            ("https://index.docker.io/v1/", "docker.io/library/a", true),
            ("https://index.docker.io/v1/", "r.test/a", false),
        ] {
            assert_eq!(!users(&keyring(&[(location, "u")]), image).is_empty(), is_match, "{location} {image}");
        }
    }

    #[test]
    fn the_most_specific_entry_comes_first() {
        let keyring = keyring(&[("*.test", "glob"), ("r.test", "first"), ("r.test/team", "team"), ("r.test", "second")]);
        assert_eq!(users(&keyring, "r.test/team/a"), ["team", "first", "second", "glob"]);
    }

    #[test]
    fn the_old_secret_type_and_the_auth_field_are_read() {
        let mut keyring = Keyring::default();
        // "u:p:q", unpadded and wrapped.
        keyring.add(&secret("s", "dockercfg", &json!({"r.test": {"username": "ignored", "auth": "dTpw\nOnE"}}))).unwrap();
        assert_eq!(keyring.lookup("r.test", "a")[0].0, Credential { username: "u".into(), secret: "p:q".into() });
    }

    #[test]
    fn errors_name_the_cause_and_quote_no_credential() {
        for (kind, content, cause) in [
            ("dockerconfigjson", json!({"auths": {"r.test": "hunter2"}}), "not a Docker configuration at line 1"),
            ("dockerconfigjson", json!({"auths": {"r.test": {"auth": "hunter2"}}}), "base64"),
            ("basic-auth", json!("hunter2"), "its type is kubernetes.io/basic-auth"),
        ] {
            let error = Keyring::default().add(&secret("s", kind, &content)).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{error}");
        }
    }
}
