//! Reads and applies `tables/defaults.txt`.

use std::sync::LazyLock;

use ahash::{HashMap, HashMapExt};
use serde_json::{Map, Value};

const TABLE: &str = include_str!("../../tables/defaults.txt");

static RULES: LazyLock<HashMap<&'static str, Vec<Rule>>> = LazyLock::new(|| parse(TABLE).unwrap_or_default());

/// One segment of a rule's path.
#[derive(Debug)]
enum PathSegment {
    /// A key, which is created if it is missing and the flag is set.
    Key(&'static str, bool),
    /// Every item of a list.
    Items,
    /// Every value of a map.
    Values,
}

#[derive(Debug)]
enum Action {
    Set(&'static str, Value),
    /// Like `Set`, but also replaces 0 and the empty string.
    SetIfZero(&'static str, Value),
    ApplySection(&'static str),
}

#[derive(Debug)]
struct Rule {
    path: Vec<PathSegment>,
    action: Action,
}

/// Applies the rules of a kind.
pub(super) fn apply(group: &str, kind: &str, object: &mut Value) {
    let rules = if group.is_empty() { RULES.get(kind) } else { RULES.get(format!("{group}/{kind}").as_str()) };
    for rule in rules.into_iter().flatten() {
        walk(&rule.path, &rule.action, object);
    }
}

fn walk(path: &[PathSegment], action: &Action, at: &mut Value) {
    let Some((segment, rest)) = path.split_first() else {
        match action {
            Action::ApplySection(target_section) if at.is_object() => {
                for rule in RULES.get(target_section).into_iter().flatten() {
                    walk(&rule.path, &rule.action, at);
                }
            }
            Action::Set(key, value) => {
                if let Some(map) = at.as_object_mut() {
                    super::set_if_missing(map, key, || value.clone());
                }
            }
            Action::SetIfZero(key, value) => {
                if let Some(map) =
                    at.as_object_mut().filter(|map| map.get(*key).is_none_or(|given| given.is_null() || *given == 0 || *given == ""))
                {
                    map.insert((*key).to_owned(), value.clone());
                }
            }
            Action::ApplySection(_) => {}
        }
        return;
    };
    match segment {
        PathSegment::Key(key, create) => {
            if let (true, Some(map)) = (create, at.as_object_mut()) {
                super::set_if_missing(map, key, || Value::Object(Map::new()));
            }
            if let Some(next) = at.get_mut(*key) {
                walk(rest, action, next);
            }
        }
        PathSegment::Items => at.as_array_mut().into_iter().flatten().for_each(|item| walk(rest, action, item)),
        PathSegment::Values => at.as_object_mut().into_iter().flatten().for_each(|(_, value)| walk(rest, action, value)),
    }
}

/// Parses the rules of every section. The error is the offending line.
fn parse(table: &'static str) -> Result<HashMap<&'static str, Vec<Rule>>, &'static str> {
    let mut rules: HashMap<&'static str, Vec<Rule>> = HashMap::new();
    let mut section = "";
    for line in table.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|l| l.strip_suffix(']')) {
            section = name;
            continue;
        }
        let (path, operator, rest) = split(line).ok_or(line)?;
        let rule = if operator == "<" {
            Rule { path: segments(path), action: Action::ApplySection(rest) }
        } else {
            let value = serde_json::from_str(rest).map_err(|_| line)?;
            let (parents, key) = path.rsplit_once('.').unwrap_or(("", path));
            Rule { path: segments(parents), action: if operator == "=" { Action::Set(key, value) } else { Action::SetIfZero(key, value) } }
        };
        rules.entry(section).or_default().push(rule);
    }
    Ok(rules)
}

/// Splits a line into path, operator and value.
fn split(line: &'static str) -> Option<(&'static str, &'static str, &'static str)> {
    let (path, rest) = line.split_once(' ')?;
    let (operator, rest) = rest.split_once(' ')?;
    matches!(operator, "=" | "~" | "<").then_some((path, operator, rest))
}

fn segments(path: &'static str) -> Vec<PathSegment> {
    let mut segments = Vec::new();
    for part in path.split('.').filter(|p| !p.is_empty()) {
        let (key, walk) = match (part.strip_suffix("[]"), part.strip_suffix("{}")) {
            (Some(key), _) => (key, Some(PathSegment::Items)),
            (None, Some(key)) => (key, Some(PathSegment::Values)),
            (None, None) => (part, None),
        };
        match key.strip_suffix('!') {
            Some(key) => segments.push(PathSegment::Key(key, true)),
            None => segments.push(PathSegment::Key(key, false)),
        }
        segments.extend(walk);
    }
    segments
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{SchemaNode, catalog};

    #[test]
    fn table_parses_and_referenced_sections_exist() {
        let rules = parse(TABLE).unwrap();
        assert!(rules.len() > 40);
        for rule in rules.values().flatten() {
            if let Action::ApplySection(target_section) = &rule.action {
                assert!(rules.contains_key(target_section), "{target_section}");
            }
        }
        assert!(parse("nonsense").is_err());
    }

    fn assert_paths_exist(node: SchemaNode<'_>, section: &str, rules: &HashMap<&'static str, Vec<Rule>>) {
        for rule in rules.get(section).unwrap() {
            let mut at = Some(node);
            for segment in &rule.path {
                at = match segment {
                    PathSegment::Key(key, _) => at.and_then(|n| n.field(key)),
                    PathSegment::Items => at.and_then(SchemaNode::items),
                    PathSegment::Values => at.and_then(SchemaNode::additional_properties),
                };
            }
            let at = at.unwrap_or_else(|| panic!("{section}: no such parent: {:?}", rule.path));
            match &rule.action {
                Action::Set(key, value) | Action::SetIfZero(key, value) => {
                    let field = at.field(key).unwrap_or_else(|| panic!("{section}: no such field: {:?} {key}", rule.path));
                    let is_never_missing = field.presence() == crate::Presence::Always;
                    assert_eq!(matches!(rule.action, Action::SetIfZero(..)), is_never_missing, "{section}: {key}: = or ~");
                    let wrong = crate::find_type_mismatch(field, value);
                    assert!(wrong.is_none(), "{section}: {key}: {wrong:?}");
                }
                Action::ApplySection(target_section) => assert_paths_exist(at, target_section, rules),
            }
        }
    }

    #[test]
    fn every_path_exists_in_the_schema() {
        let rules = parse(TABLE).unwrap();
        let mut kinds = 0;
        for resource in catalog().resources().filter(|r| r.version == r.storage_version) {
            let section = if resource.group.is_empty() { resource.kind.clone() } else { format!("{}/{}", resource.group, resource.kind) };
            if let (true, Some(node)) = (rules.contains_key(section.as_str()), resource.schema()) {
                assert_paths_exist(node, &section, &rules);
                kinds += 1;
            }
        }
        assert!(kinds > 30, "{kinds}");
    }
}
