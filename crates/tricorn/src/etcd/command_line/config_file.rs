//! Translates etcd's YAML configuration file into flags.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::EXPERIMENTAL;
use crate::yaml;

/// The sections of the file, and the prefix that turns their keys into flag names.
const SECTIONS: [(&str, &str); 3] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-"), ("socket-options", "socket-")];
/// Flags that take a duration. A bare number in the file means nanoseconds.
const DURATION_FLAGS: [&str; 8] = [
    "discovery-dial-timeout",
    "discovery-request-timeout",
    "wait-cluster-ready-timeout",
    "watch-progress-notify-interval",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "corrupt-check-time",
    "compact-hash-check-time",
];

/// The flags that the configuration file at `path` stands for.
pub(super) fn read_file(path: &Path) -> Result<Vec<OsString>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read etcd's configuration {}", path.display()))?;
    let flags = parse(&text).with_context(|| format!("use etcd's configuration {}", path.display()))?;
    Ok(flags.into_iter().map(OsString::from).collect())
}

fn parse(text: &str) -> Result<Vec<String>> {
    // Like etcd, read only the first document.
    let file = yaml::first_mapping(text)?;
    let mut flags = Vec::new();
    for (key, value) in &file {
        match SECTIONS.iter().find(|(section, _)| section == key) {
            Some(_) if value.is_null() => {}
            Some((_, prefix)) => {
                for (inner, value) in value.as_object().with_context(|| format!("key {key}: expected a mapping"))? {
                    flags.extend(flag(&inner_flag(prefix, inner), value).with_context(|| format!("key {key}.{inner}"))?);
                }
            }
            // Such keys only hold anchors, a convention from Docker Compose.
            None if value.is_object() && key.starts_with(['x', '.', '_']) => {}
            // The key `snapshot-catch-up-entries` is spelled differently from its flag.
            None => flags.extend(flag(&key.replace("catch-up", "catchup"), value).with_context(|| format!("key {key}"))?),
        }
    }
    Ok(flags)
}

/// The flag for a key in a section. The `allowed-*` flags have longer names than their keys.
fn inner_flag(prefix: &str, key: &str) -> String {
    let side = if prefix.is_empty() { "client-" } else { prefix };
    match key {
        "allowed-cn" | "allowed-hostname" => format!("{side}cert-{key}"),
        // An extension: etcd's file has no key for revocation lists.
        "crl-file" => format!("{side}{key}"),
        _ => format!("{prefix}{key}"),
    }
}

/// One key as a flag; `None` if its value is empty.
fn flag(name: &str, value: &Value) -> Result<Option<String>> {
    let text = match value {
        Value::Null => return Ok(None),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => {
            // Helm writes large numbers with an exponent. Rust's `Display` prints them as plain integers.
            let digits = value.as_f64().filter(|_| value.is_f64()).map_or_else(|| value.to_string(), |value| value.to_string());
            if DURATION_FLAGS.contains(&name.trim_start_matches(EXPERIMENTAL)) { digits + "ns" } else { digits }
        }
        Value::String(value) if value.is_empty() => return Ok(None),
        Value::Array(values) if values.is_empty() => return Ok(None),
        // etcd's YAML parser reads 8_000 as a number.
        Value::String(value) if value.contains('_') && name.ends_with("-bytes") => value.replace('_', ""),
        Value::String(value) => value.clone(),
        Value::Array(values) => {
            let words: Option<Vec<&str>> = values.iter().map(Value::as_str).collect();
            let words = words.context("expected a list of strings")?;
            // Splitting at the comma would allow each half as a name.
            if let Some(with_comma) = words.iter().find(|word| word.contains(',') && name.ends_with("allowed-cn")) {
                bail!("{with_comma}: a name with a comma is not supported");
            }
            words.join(",")
        }
        _ => bail!("expected a string, a number, true or false, or a list of strings"),
    };
    Ok(Some(format!("--{name}={text}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_translated_to_flags() {
        let text = "name: a\nquota-backend-bytes: 0\nlisten-client-urls: http://1:2379,http://2:2379\ninitial-cluster:\ndiscovery: ''\ncors: []\n\
                    client-transport-security:\n  cert-file: c.pem\n  client-cert-auth: true\n  allowed-hostname: [a, b]\n  allowed-cn:\n  \
                    crl-file: c.crl\npeer-transport-security:\n  cert-file: p.pem\n  allowed-cn: [m]\n  auto-tls: false\n  \
                    crl-file: p.crl\ncipher-suites: [x, y]\nexperimental-watch-progress-notify-interval: 5000000000\n\
                    wait-cluster-ready-timeout: 1500000000\nsocket-options: {reuse-port: false}\n";
        let expected = [
            "--name=a",
            "--quota-backend-bytes=0",
            "--listen-client-urls=http://1:2379,http://2:2379",
            "--cert-file=c.pem",
            "--client-cert-auth=true",
            "--client-cert-allowed-hostname=a,b",
            "--client-crl-file=c.crl",
            "--peer-cert-file=p.pem",
            "--peer-cert-allowed-cn=m",
            "--peer-auto-tls=false",
            "--peer-crl-file=p.crl",
            "--cipher-suites=x,y",
            "--experimental-watch-progress-notify-interval=5000000000ns",
            "--wait-cluster-ready-timeout=1500000000ns",
            "--socket-reuse-port=false",
        ];
        assert_eq!(parse(text).unwrap(), expected);
        assert_eq!([parse("").unwrap(), parse("client-transport-security:").unwrap()], [[""; 0]; 2]);
        assert_eq!(parse("\u{feff}quota-backend-bytes: 8_000\nname: a_b\n---\n").unwrap(), ["--quota-backend-bytes=8000", "--name=a_b"]);
        assert_eq!(parse("snapshot-catch-up-entries: 7").unwrap(), ["--snapshot-catchup-entries=7"]);
        let merged = parse("x-tls: &tls {cert-file: p.pem}\npeer-transport-security: {<<: *tls, auto-tls: false}").unwrap();
        assert_eq!(merged, ["--peer-auto-tls=false", "--peer-cert-file=p.pem"]);
        for (wrong, named) in [
            ("- a", "mapping"),
            ("name: {a: b}", "key name"),
            ("client-transport-security: 7", "client-transport-security"),
            ("peer-transport-security: {allowed-cn: ['Acme, Inc']}", "comma"),
        ] {
            let refused = format!("{:#}", parse(wrong).unwrap_err());
            assert!(refused.contains(named), "{refused}");
        }
    }
}
