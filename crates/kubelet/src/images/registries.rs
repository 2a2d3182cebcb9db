//! `registries.yaml`, in k3s' format: mirrors, TLS settings and credentials of the node.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::credentials::Credential;
use super::reference::{DOCKER_HUB, DOCKER_HUB_HOST, DOCKER_HUB_INDEX};
use crate::error::{Error, Result};

/// Read if no other file is named. It need not exist.
pub const DEFAULT_PATH: &str = "/etc/tricorn/registries.yaml";
/// The key that stands for every registry without an entry of its own.
pub(super) const WILDCARD: &str = "*";
/// Where a registry serves its API unless its endpoint says otherwise.
pub(super) const API_PATH: &str = "/v2";
const FILE_LIMIT_BYTES: usize = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    mirrors: Option<BTreeMap<String, Option<MirrorEntry>>>,
    configs: Option<BTreeMap<String, Option<ConfigEntry>>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct MirrorEntry {
    endpoint: Option<Vec<String>>,
    rewrite: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigEntry {
    /// A map, because serde's error for an unknown field would quote a mistyped `password:value`.
    auth: Option<BTreeMap<String, Option<String>>>,
    tls: Option<Tls>,
}

/// TLS settings for one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Tls {
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub insecure_skip_verify: Option<bool>,
}

/// The URL of a registry's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub is_plain_http: bool,
    /// With the port, if the URL has one.
    pub host: String,
    pub path: String,
}

/// The validated content of `registries.yaml`. Docker Hub is `docker.io` in all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registries {
    pub(super) mirrors: BTreeMap<String, Vec<Endpoint>>,
    pub(super) tls: BTreeMap<String, Tls>,
    pub(super) credentials: BTreeMap<String, Credential>,
}

impl Registries {
    /// Reads and validates `path`, or [`DEFAULT_PATH`] if that exists. Errors quote no credential.
    pub fn load(path: Option<&Path>) -> Result<Self> {
        let file = path.unwrap_or(Path::new(DEFAULT_PATH));
        let mut bytes = Vec::new();
        match std::fs::File::open(file).and_then(|opened| opened.take(FILE_LIMIT_BYTES as u64 + 1).read_to_end(&mut bytes)) {
            Err(error) if path.is_none() && error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(Error::io("read the registry configuration", file))?,
        };
        let absolute = std::path::absolute(file).map_err(Error::io("resolve", file))?;
        Self::parse(&bytes, absolute.parent().unwrap_or(&absolute))
            .map_err(|cause| Error::Invalid(format!("invalid registry configuration {}: {cause}", file.display())))
    }

    /// Relative paths in the file start at `directory`.
    pub(super) fn parse(yaml: &[u8], directory: &Path) -> Result<Self, String> {
        if yaml.len() > FILE_LIMIT_BYTES {
            return Err(format!("the file is larger than {} MiB", FILE_LIMIT_BYTES >> 20));
        }
        // A snippet would show the lines around an error, and so passwords.
        let options = serde_saphyr::options! { with_snippet: false };
        let file: Option<File> = serde_saphyr::from_reader_with_options(yaml, options).map_err(|error| {
            let has_nbsp = String::from_utf8_lossy(yaml).contains('\u{a0}');
            let hint = if has_nbsp { "; the file has non-breaking spaces, which YAML does not treat as spaces" } else { "" };
            let (for_programmers, for_users) =
                ("cannot deserialize null into string; use Option<String>", "a value is missing, or starts with ! and needs quotes");
            format!("{}{hint}", redact(&error.to_string()).replace(for_programmers, for_users))
        })?;
        let file = file.unwrap_or_default();
        let mut registries = Self::default();
        for (key, entry) in file.mirrors.unwrap_or_default() {
            let name = registry_key(&key).map_err(|cause| format!("mirrors: {cause}"))?;
            let endpoints = endpoints(entry.unwrap_or_default()).map_err(|cause| format!("mirrors.{key}.{cause}"))?;
            insert_once(&mut registries.mirrors, "mirrors", name, endpoints)?;
        }
        for (key, entry) in file.configs.unwrap_or_default() {
            let name = registry_key(&key).map_err(|cause| format!("configs: {cause}"))?;
            let ConfigEntry { auth, tls } = entry.unwrap_or_default();
            if let Some(credential) = credential(auth.unwrap_or_default()).map_err(|cause| format!("configs.{key}.auth: {cause}"))? {
                if name == WILDCARD {
                    return Err("configs.*.auth would send the credentials to every registry: name the host that they are for".into());
                }
                insert_once(&mut registries.credentials, "configs", name.clone(), credential)?;
            }
            if let Some(tls) = tls {
                let tls = tls.validated(directory).map_err(|cause| format!("configs.{key}.tls: {cause}"))?;
                insert_once(&mut registries.tls, "configs", name, tls)?;
            }
        }
        Ok(registries)
    }

    /// The endpoints that are tried, in order, before the registry's default one.
    pub(super) fn endpoints(&self, registry: &str) -> &[Endpoint] {
        self.mirrors.get(registry).or_else(|| self.mirrors.get(WILDCARD)).map_or(&[], Vec::as_slice)
    }
}

/// The name of a host in image references and in the keys of [`Registries`].
pub(super) fn registry_name(host: &str) -> &str {
    if [DOCKER_HUB_HOST, DOCKER_HUB_INDEX].contains(&host) { DOCKER_HUB } else { host }
}

/// The host that serves a registry's API.
pub(super) fn api_host(registry: &str) -> &str {
    if registry == DOCKER_HUB { DOCKER_HUB_HOST } else { registry }
}

/// Cuts the value from a misplaced `password:value`, which YAML reads as a key.
fn redact(error: &str) -> String {
    let Some((before, rest)) = error.split_once("unknown field `") else { return error.to_owned() };
    let after = rest.rfind("`, expected").map_or("`", |end| &rest[end..]);
    format!("{before}unknown field `{}{after}", leading_word(rest))
}

fn leading_word(key: &str) -> &str {
    key.split(|character: char| !character.is_ascii_alphanumeric() && !"_-.".contains(character)).next().unwrap_or_default()
}

fn insert_once<T>(map: &mut BTreeMap<String, T>, section: &str, name: String, value: T) -> Result<(), String> {
    let duplicate = format!("{section} has two entries for {name}");
    map.insert(name, value).map_or(Ok(()), |_| Err(duplicate))
}

fn registry_key(key: &str) -> Result<String, String> {
    if key == WILDCARD {
        return Ok(key.to_owned());
    }
    match Endpoint::parse(key)? {
        Endpoint { host, path, .. } if path == API_PATH => Ok(registry_name(&host).to_owned()),
        _ => Err(format!("{key:?} has a path: a key is HOST or HOST:PORT")),
    }
}

fn endpoints(entry: MirrorEntry) -> Result<Vec<Endpoint>, String> {
    if entry.rewrite.is_some_and(|rules| !rules.is_empty()) {
        return Err("rewrite is not supported: to add a prefix, end the endpoint in /v2/PREFIX".into());
    }
    let mut endpoints = Vec::new();
    for text in entry.endpoint.unwrap_or_default() {
        let endpoint = Endpoint::parse(&text).map_err(|cause| format!("endpoint: {cause}"))?;
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    Ok(endpoints)
}

fn credential(fields: BTreeMap<String, Option<String>>) -> Result<Option<Credential>, String> {
    const FIELDS: [&str; 4] = ["username", "password", "auth", "identity_token"];
    if let Some(unknown) = fields.keys().find(|key| !FIELDS.contains(&key.as_str())) {
        return Err(format!("unknown field `{}`, expected `FIELD: VALUE` with one of {}", leading_word(unknown), FIELDS.join(", ")));
    }
    match FIELDS.map(|name| fields.get(name).cloned().flatten().filter(|value| !value.is_empty())) {
        [Some(username), Some(secret), ..] => Ok(Some(Credential { username, secret })),
        [.., Some(secret)] => Ok(Some(Credential { username: String::new(), secret })),
        [.., Some(auth), None] => Ok(Some(Credential::from_auth(&auth)?)),
        [None, None, None, None] => Ok(None),
        _ => Err("`username` and `password` must both be set; put a value in quotes if it has special characters".into()),
    }
}

impl Endpoint {
    fn parse(text: &str) -> Result<Self, String> {
        if text.contains('@') {
            return Err("a URL must not hold credentials: put them in configs.HOST.auth".into());
        }
        let invalid = |cause: &str| Err(format!("{text:?} {cause}"));
        let (scheme, rest) = text.split_once("://").map_or((None, text), |(scheme, rest)| (Some(scheme.to_ascii_lowercase()), rest));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if host.starts_with('[') {
            // containerd 1.6 cannot parse brackets in the name of a TOML table, and then ignores the whole file.
            return invalid("has an IPv6 address, which is not supported: use a host name");
        }
        let (name, port) = host.split_once(':').map_or((host, None), |(name, port)| (name, Some(port)));
        let consists_of = |text: &str, others: &str| text.chars().all(|one| one.is_ascii_alphanumeric() || others.contains(one));
        if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || !consists_of(name, ".-_") {
            return invalid("has no valid host name");
        }
        if port.is_some_and(|port| !consists_of(port, "") || port.parse::<std::num::NonZeroU16>().is_err()) {
            return invalid("has no valid port");
        }
        if !consists_of(path, "/.-_~") {
            return invalid("has a path with characters other than letters, digits and /.-_~");
        }
        let is_plain_http = match scheme.as_deref() {
            Some("http") => true,
            Some("https") => false,
            Some(_) => return invalid("must start with https:// or http://"),
            None => ["localhost", "127.0.0.1"].contains(&name) && port.is_some_and(|port| port != "443"),
        };
        let path = Some(path.trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or(API_PATH);
        Ok(Self { is_plain_http, host: api_host(registry_name(host)).to_owned(), path: path.to_owned() })
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}://{}{}", if self.is_plain_http { "http" } else { "https" }, self.host, self.path)
    }
}

impl Tls {
    /// With absolute paths, each of a file that holds what it should.
    fn validated(self, directory: &Path) -> Result<Self, String> {
        let check = |field: &str, path: Option<PathBuf>, what: &str, holds: fn(&[u8]) -> bool| {
            let Some(path) = path.filter(|path| !path.as_os_str().is_empty()) else { return Ok(None) };
            if path.to_string_lossy().contains(char::is_control) {
                return Err(format!("{field} must be the path of a file, not its content"));
            }
            let path = directory.join(path);
            match std::fs::read(&path) {
                Ok(bytes) if holds(&bytes) => Ok(Some(path)),
                Ok(_) => Err(format!("{field} {} holds no {what} in PEM format", path.display())),
                Err(error) => Err(format!("{field} {} cannot be read: {error}", path.display())),
            }
        };
        let is_certificate = |bytes: &[u8]| CertificateDer::from_pem_slice(bytes).is_ok();
        let ca_file = check("ca_file", self.ca_file, "certificate", is_certificate)?;
        let cert_file = check("cert_file", self.cert_file, "certificate", is_certificate)?;
        let key_file = check("key_file", self.key_file, "unencrypted private key", |bytes| PrivateKeyDer::from_pem_slice(bytes).is_ok())?;
        if cert_file.is_some() != key_file.is_some() {
            return Err("cert_file and key_file must both be set".into());
        }
        Ok(Self { ca_file, cert_file, key_file, ..self })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const SAMPLE: &str = "\
mirrors:
  docker.io:
    endpoint: [mirror.test, 'http://10.0.0.1:5000/', 'https://harbor.test/v2/hub', 'localhost:5000', 'https://mirror.test/v2']
  bare.test:
configs:
  mirror.test:
    auth: {username: u, password: 0123}
  https://index.docker.io:
    auth: {auth: dTpw}
  token.test:
    auth: {identity_token: t}
";

    pub fn parse(yaml: &str) -> Result<Registries, String> {
        Registries::parse(yaml.as_bytes(), Path::new("/nonexistent"))
    }

    #[test]
    fn k3s_format_is_read() {
        let registries = parse(SAMPLE).unwrap();
        let urls: Vec<String> = registries.endpoints("docker.io").iter().map(ToString::to_string).collect();
        assert_eq!(urls, ["https://mirror.test/v2", "http://10.0.0.1:5000/v2", "https://harbor.test/v2/hub", "http://localhost:5000/v2"]);
        let credentials: Vec<_> =
            registries.credentials.iter().map(|(host, one)| format!("{host} {}:{}", one.username, one.secret)).collect();
        assert_eq!(credentials, ["docker.io u:p", "mirror.test u:0123", "token.test :t"]);
        assert!(!format!("{registries:?}").contains("0123"));
    }

    #[test]
    fn the_way_a_file_was_saved_does_not_matter() {
        assert_eq!(parse(&format!("\u{feff}---\n{SAMPLE}").replace('\n', "\r\n")).unwrap(), parse(SAMPLE).unwrap());
        let utf16: Vec<u8> = format!("\u{feff}{SAMPLE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(Registries::parse(&utf16, Path::new("/")).unwrap(), parse(SAMPLE).unwrap());
        for empty in ["", "# nothing yet\n", "---\n", "mirrors:\nconfigs:\n"] {
            assert_eq!(parse(empty), Ok(Registries::default()), "{empty:?}");
        }
    }

    #[test]
    fn errors_name_the_cause_and_quote_no_credential() {
        for (yaml, cause) in [
            ("mirrors: {a.test: {endpoints: [b.test]}}", "unknown field `endpoints`"),
            ("mirrors: {a.test: {rewrite: {'^a/(.*)': 'b/$1'}}}", "mirrors.a.test.rewrite is not supported"),
            ("mirrors: {a.test: {endpoint: ['ftp://b.test']}}", "must start with https://"),
            ("mirrors: {a.test: {endpoint: ['https://u:hunter2@b.test']}}", "must not hold credentials"),
            ("mirrors: {a.test: {endpoint: ['b.test:http']}}", "no valid port"),
            ("mirrors: {a.test: {endpoint: [\"b.test/\\\"]\\nskip_verify = true\"]}}", "has a path with characters"),
            ("mirrors: {a.test: {endpoint: ['http://[::1]:5000']}}", "IPv6"),
            ("mirrors: {'..': {}}", "no valid host name"),
            ("mirrors: {'*.test': {}}", "no valid host name"),
            ("mirrors: {a.test/team: {}}", "has a path"),
            ("mirrors: {docker.io: {}, index.docker.io: {}}", "two entries for docker.io"),
            ("configs: {'*': {auth: {username: u, password: hunter2}}}", "every registry"),
            ("configs: {a.test: {auth: {password: hunter2}}}", "must both be set"),
            ("configs: {a.test: {auth: {username: u, password:hunter2}}}", "unknown field `password`"),
            ("configs: {a.test: {password:hunter2}}", "unknown field `password`"),
            ("configs: {a.test: {auth: {auth: hunter2}}}", "base64"),
            ("configs: {a.test: {auth: hunter2}}", "line 1"),
            ("configs:\n  a.test:\n    auth:\n      password:\u{a0}hunter2\n", "non-breaking spaces"),
            ("configs:\n  a.test:\n    auth:\n      password: hunter2\n     username: u\n", "line 5"),
            ("configs:\n  a.test:\n    auth:\n      username: u\n      password: *hunter2\n", "line 5"),
            ("configs:\n  a.test:\n    auth:\n      username: u\n      password: !hunter2\n", "needs quotes at line 5"),
            ("configs: {a.test: {tls: {ca_file: ca.pem}}}", "configs.a.test.tls: ca_file /nonexistent/ca.pem cannot be read"),
            ("configs: {a.test: {tls: {ca_file: /dev/null}}}", "holds no certificate"),
            ("configs: {a.test: {tls: {key_file: \"hunter2\\n\"}}}", "not its content"),
            (&"#".repeat(FILE_LIMIT_BYTES + 1), "larger than 1 MiB"),
        ] {
            let error = parse(yaml).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{cause}: {error}");
        }
    }

    #[test]
    fn a_file_that_was_named_must_exist() {
        let error = Registries::load(Some(Path::new("/nonexistent/registries.yaml"))).unwrap_err().to_string();
        assert!(error.contains("/nonexistent/registries.yaml: No such file"), "{error}");
    }
}
