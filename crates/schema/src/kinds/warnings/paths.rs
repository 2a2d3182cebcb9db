//! Warnings for overlapping file paths in a volume, where one file overwrites another or the mount fails.

use tricorn_meta::field::truncate_to_bytes;

use super::Warnings;
use crate::kinds::volume::certificates::POD_CERTIFICATE_PATHS;
use crate::validation::Field;

/// Only this many paths of a volume are compared: the comparison is quadratic, and only advisory.
const MAX_PATHS_COMPARED: usize = 128;
/// Limits on the number of warnings, and on the length of the names and paths that they quote.
const MAX_WARNINGS: usize = 64;
const MAX_QUOTED_BYTES: usize = 512;

/// Warns about overlapping paths in each volume.
pub(super) fn warn_overlapping(volumes: &Field<'_>, warnings: &mut Warnings) {
    for volume in volumes.items() {
        let name = truncate_to_bytes(volume.get("name").text(), MAX_QUOTED_BYTES);
        for (key, what, named) in
            [("configMap", "ConfigMap", "name"), ("secret", "Secret", "secretName"), ("downwardAPI", "DownwardAPI", "")]
        {
            let source = volume.get(key);
            warn_collisions(
                &files(&source),
                &format!("volume {name:?} ({})", source_title(what, source.get(named).text(), named)),
                warnings,
            );
        }
        warn_projected(name, &volume.get("projected"), warnings);
    }
}

/// Names a source in a warning: `Secret "s"`, or just its type if it has no name.
fn source_title(what: &str, name: &str, named: &str) -> String {
    if named.is_empty() { what.to_owned() } else { format!("{what} {:?}", truncate_to_bytes(name, MAX_QUOTED_BYTES)) }
}

/// The paths of a source's items.
fn files<'a>(source: &Field<'a>) -> Vec<&'a str> {
    source.get("items").items().map(|item| item.get("path").text()).collect()
}

/// The sources of a projected volume share one directory, so each is compared with itself and with the earlier ones.
fn warn_projected(name: &str, projected: &Field<'_>, warnings: &mut Warnings) {
    let mut all: Vec<&str> = Vec::new();
    for source in projected.get("sources").items().take(MAX_PATHS_COMPARED) {
        if source.map().is_none_or(|map| map.values().all(serde_json::Value::is_null)) {
            warnings.push(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        }
        let [map, secret, downward, token] = ["configMap", "secret", "downwardAPI", "serviceAccountToken"].map(|key| source.get(key));
        let [bundle, certificate] = ["clusterTrustBundle", "podCertificate"].map(|key| source.get(key));
        let (title, paths) = if map.is_set() {
            (source_title("ConfigMap", map.get("name").text(), "name"), files(&map))
        } else if secret.is_set() {
            (source_title("Secret", secret.get("name").text(), "name"), files(&secret))
        } else if downward.is_set() {
            ("DownwardAPI".to_owned(), files(&downward))
        } else if token.is_set() {
            ("ServiceAccountToken".to_owned(), vec![token.get("path").text()])
        } else if bundle.is_set() {
            let name = bundle.get(if bundle.get("name").is_set() { "name" } else { "signerName" });
            (source_title("ClusterTrustBundle", name.text(), "name"), vec![bundle.get("path").text()])
        } else if certificate.is_set() {
            ("PodCertificate".to_owned(), POD_CERTIFICATE_PATHS.map(|key| certificate.get(key).text()).to_vec())
        } else {
            continue;
        };
        let title = format!("volume {name:?} (Projected {title})");
        warn_collisions(&paths, &title, warnings);
        let mut own = paths;
        own.sort_unstable();
        own.dedup();
        let mut ordered: Vec<&str> = own.iter().chain(&all).copied().collect();
        ordered.sort_unstable();
        if !own.is_empty() {
            warn_collisions(&ordered, &title, warnings);
        }
        all.extend(own);
        all.sort_unstable();
        all.dedup();
    }
}

/// Warns about each path that equals, contains or is inside an earlier one.
fn warn_collisions(paths: &[&str], title: &str, warnings: &mut Warnings) {
    let mut seen: Vec<&str> = Vec::new();
    for path in paths.iter().take(MAX_PATHS_COMPARED).map(|path| path.trim_end_matches('/')) {
        let below = |a: &str, b: &str| a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
        let hit = seen
            .iter()
            .find(|other| !path.is_empty() && !other.is_empty() && (**other == path || below(other, path) || below(path, other)));
        if let Some(other) = hit.filter(|_| warnings.len() < MAX_WARNINGS) {
            let [path, other] = [path, other].map(|path| truncate_to_bytes(path, MAX_QUOTED_BYTES));
            let text = format!("{title}: overlapping paths: {path:?} with {other:?}");
            if !warnings.contains(&text) {
                warnings.push(text);
            }
        }
        seen.push(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn items(paths: &[&str]) -> Value {
        paths.iter().map(|path| json!({"key": "k", "path": path})).collect()
    }

    #[test]
    fn overlapping_paths_get_warnings() {
        for (volume, expected) in [
            (json!({"configMap": {"name": "m", "items": items(&["a", "b/c", "bc"])}}), ""),
            (
                json!({"configMap": {"name": "m", "items": items(&["a", "a/"])}}),
                "volume \"v\" (ConfigMap \"m\"): overlapping paths: \"a\" with \"a\"",
            ),
            (
                json!({"secret": {"secretName": "s", "items": items(&["a", "a/b"])}}),
                "volume \"v\" (Secret \"s\"): overlapping paths: \"a/b\" with \"a\"",
            ),
            (json!({"downwardAPI": {"items": items(&["a/b", "a"])}}), "volume \"v\" (DownwardAPI): overlapping paths: \"a\" with \"a/b\""),
            (json!({"projected": {"sources": [{}]}}), "volume \"v\" (Projected) has no sources provided"),
            (
                json!({"projected": {"sources": [{"configMap": {"name": "m", "items": items(&["t/x"])}}, {"serviceAccountToken": {"path": "t"}}]}}),
                "volume \"v\" (Projected ServiceAccountToken): overlapping paths: \"t/x\" with \"t\"",
            ),
        ] {
            let mut volume = volume;
            volume["name"] = json!("v");
            let (volumes, mut warnings) = (json!([volume]), Warnings::new());
            warn_overlapping(&Field::root(&volumes), &mut warnings);
            assert_eq!(warnings.join("|"), expected);
        }
    }

    #[test]
    fn warnings_for_many_long_paths_are_bounded() {
        let paths: Vec<String> = (1..100).map(|depth| "a/".repeat(depth * 100)).collect();
        let first = json!({"downwardAPI": {"items": items(&paths.iter().map(String::as_str).collect::<Vec<_>>())}});
        let others = (0..100).map(|number| json!({"secret": {"name": number.to_string(), "items": items(&["z"])}}));
        let sources: Value = [first].into_iter().chain(others).collect();
        let (volumes, mut warnings) = (json!([{"projected": {"sources": sources}}]), Warnings::new());
        warn_overlapping(&Field::root(&volumes), &mut warnings);
        assert!(warnings.concat().len() < 100_000);
    }
}
