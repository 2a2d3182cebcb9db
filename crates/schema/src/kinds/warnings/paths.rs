//! Files of a volume that stand in each other's way: the later one is written over the earlier, or the volume cannot be made at all.

use tricorn_meta::field::beginning;

use super::Said;
use crate::kinds::check::At;

/// So many paths of a volume are held against each other: it is only advice, and takes the square of their number.
const COMPARED: usize = 128;
/// No more is told once so much has been said, and names and paths are told up to so many bytes.
const ENOUGH: usize = 64;
const TOLD_BYTES: usize = 512;

/// Says which files of the volumes overlap.
pub(super) fn overlapping(volumes: &At<'_>, said: &mut Said) {
    for volume in volumes.items() {
        let name = beginning(volume.get("name").text(), TOLD_BYTES);
        for (key, what, named) in
            [("configMap", "ConfigMap", "name"), ("secret", "Secret", "secretName"), ("downwardAPI", "DownwardAPI", "")]
        {
            let source = volume.get(key);
            collisions(&files(&source), &format!("volume {name:?} ({})", titled(what, source.get(named).text(), named)), said);
        }
        projected(name, &volume.get("projected"), said);
    }
}

/// A source as it is told of: `Secret "s"`, or its sort alone where it has no name.
fn titled(what: &str, name: &str, named: &str) -> String {
    if named.is_empty() { what.to_owned() } else { format!("{what} {:?}", beginning(name, TOLD_BYTES)) }
}

/// The paths of a source's items.
fn files<'a>(source: &At<'a>) -> Vec<&'a str> {
    source.get("items").items().map(|item| item.get("path").text()).collect()
}

/// Sources that share one directory: each is held against itself, and against those before it.
fn projected(name: &str, projected: &At<'_>, said: &mut Said) {
    let mut all: Vec<&str> = Vec::new();
    for source in projected.get("sources").items().take(COMPARED) {
        if source.map().is_none_or(|map| map.values().all(serde_json::Value::is_null)) {
            said.push(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        }
        let [map, secret, downward, token] = ["configMap", "secret", "downwardAPI", "serviceAccountToken"].map(|key| source.get(key));
        let (title, paths) = if map.is_set() {
            (titled("ConfigMap", map.get("name").text(), "name"), files(&map))
        } else if secret.is_set() {
            (titled("Secret", secret.get("name").text(), "name"), files(&secret))
        } else if downward.is_set() {
            ("DownwardAPI".to_owned(), files(&downward))
        } else if token.is_set() {
            ("ServiceAccountToken".to_owned(), vec![token.get("path").text()])
        } else {
            continue;
        };
        let title = format!("volume {name:?} (Projected {title})");
        collisions(&paths, &title, said);
        let mut own = paths;
        own.sort_unstable();
        own.dedup();
        let mut ordered: Vec<&str> = own.iter().chain(&all).copied().collect();
        ordered.sort_unstable();
        if !own.is_empty() {
            collisions(&ordered, &title, said);
        }
        all.extend(own);
        all.sort_unstable();
        all.dedup();
    }
}

/// Says which paths are the same as, above or below one before them.
fn collisions(paths: &[&str], title: &str, said: &mut Said) {
    let mut seen: Vec<&str> = Vec::new();
    for path in paths.iter().take(COMPARED).map(|path| path.trim_end_matches('/')) {
        let below = |a: &str, b: &str| a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
        let hit = seen
            .iter()
            .find(|other| !path.is_empty() && !other.is_empty() && (**other == path || below(other, path) || below(path, other)));
        if let Some(other) = hit.filter(|_| said.len() < ENOUGH) {
            let [path, other] = [path, other].map(|path| beginning(path, TOLD_BYTES));
            let text = format!("{title}: overlapping paths: {path:?} with {other:?}");
            if !said.contains(&text) {
                said.push(text);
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
    fn files_that_stand_in_the_way_of_others_are_told_of() {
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
            let (volumes, mut said) = (json!([volume]), Said::new());
            overlapping(&At::root(&volumes), &mut said);
            assert_eq!(said.join("|"), expected);
        }
    }

    #[test]
    fn little_is_said_of_many_long_paths_in_many_sources() {
        let paths: Vec<String> = (1..100).map(|depth| "a/".repeat(depth * 100)).collect();
        let first = json!({"downwardAPI": {"items": items(&paths.iter().map(String::as_str).collect::<Vec<_>>())}});
        let others = (0..100).map(|number| json!({"secret": {"name": number.to_string(), "items": items(&["z"])}}));
        let sources: Value = [first].into_iter().chain(others).collect();
        let (volumes, mut said) = (json!([{"projected": {"sources": sources}}]), Said::new());
        overlapping(&At::root(&volumes), &mut said);
        assert!(said.concat().len() < 100_000);
    }
}
