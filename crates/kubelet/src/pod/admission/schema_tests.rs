//! Compares the schema of a pod's spec with `fields.txt`, so that a new release of Kubernetes cannot add a field that is silently ignored.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::tests::capable_node;
use super::*;

/// The API server's table of all types: a line for each, and below it an indented `TAG NAME TYPE` for each field.
const SCHEMA: &str = include_str!("../../../../schema/tables/protobuf");
const DROPPED_BY_API_SERVER: &str = include_str!("../../../../schema/src/kinds/disabled_fields.rs");

/// A type, and the name of one of its fields.
type FieldName = (&'static str, &'static str);

/// A place in a pod's spec at which a field occurs.
struct Occurrence {
    name: FieldName,
    /// Each field on the way to it, itself included, and whether that is a list.
    path: Vec<(&'static str, bool)>,
}

fn treatments() -> BTreeMap<FieldName, &'static str> {
    let mut treatments = BTreeMap::new();
    for line in include_str!("fields.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<_> = line.split(' ').collect();
        assert!(["kubelet", "elsewhere", "windows", "dropped", "refused"].contains(&words[1]), "{line}");
        for field in &words[2..] {
            assert_eq!(treatments.insert((words[0], *field), words[1]), None, "{field} is listed twice");
        }
    }
    treatments
}

/// The fields of a pod's spec, and those below each field that the kubelet handles.
fn occurrences(treatments: &BTreeMap<FieldName, &str>) -> Vec<Occurrence> {
    let (mut types, mut current) = (BTreeMap::<_, Vec<_>>::new(), None);
    for line in SCHEMA.lines() {
        match (line.split(' ').collect::<Vec<_>>().as_slice(), current) {
            (["", _tag, field, kind], Some(owner)) => types.entry(owner).or_default().push((*field, *kind)),
            (["", ..], _) => {}
            _ => current = line.strip_prefix("io.k8s.api.core.v1."),
        }
    }
    let (mut found, mut unvisited) = (Vec::new(), vec![("PodSpec", Vec::new())]);
    while let Some((owner, above)) = unvisited.pop() {
        for &(field, kind) in &types[owner] {
            let inner = kind.trim_matches(['[', ']', '{', '}', '?']).strip_prefix('.');
            if field == "=" {
                unvisited.push((inner.unwrap(), above.clone()));
                continue;
            }
            let path = [above.as_slice(), &[(field, kind.starts_with('['))]].concat();
            if treatments.get(&(owner, field)) == Some(&"kubelet") {
                unvisited.extend(inner.map(|inner| (inner, path.clone())));
            }
            found.push(Occurrence { name: (owner, field), path });
        }
    }
    found
}

/// Admits a pod whose containers mount a volume, and that has an empty object at `path`.
fn check_with(path: &[(&str, bool)]) -> Result<(), Waiting> {
    let containers = |name: &str| json!([{"name": name, "volumeMounts": [{"name": "v"}]}]);
    let mut spec = json!({"initContainers": containers("i"), "containers": containers("c"), "volumes": [{"name": "v"}]});
    let mut place: &mut Value = &mut spec;
    for &(field, is_list) in path {
        place = place.as_object_mut().unwrap().entry(field).or_insert(if is_list { json!([{}]) } else { json!({}) });
        if is_list {
            place = &mut place[0];
        }
    }
    let node = capable_node();
    check_pod(&serde_json::from_value(json!({"spec": spec})).unwrap(), node.handler(""), &node)
}

#[test]
fn every_field_of_a_pod_has_a_treatment() {
    let treatments = treatments();
    let in_schema: BTreeSet<_> = occurrences(&treatments).iter().map(|occurrence| occurrence.name).collect();
    let listed: BTreeSet<_> = treatments.into_keys().collect();
    let (unlisted, stale): (Vec<_>, Vec<_>) = (in_schema.difference(&listed).collect(), listed.difference(&in_schema).collect());
    assert!(unlisted.is_empty(), "build or refuse these fields, and add them to fields.txt: {unlisted:?}");
    assert!(stale.is_empty(), "fields.txt lists fields that a pod does not have: {stale:?}");
}

#[test]
fn admission_and_the_api_server_do_what_the_table_says() {
    let treatments = treatments();
    for Occurrence { name: name @ (owner, field), path } in occurrences(&treatments) {
        match treatments.get(&name).copied() {
            Some("refused") => {
                let message = check_with(&path).expect_err(field).message;
                assert!(message.contains(&format!(".{field} is not")), "{path:?}: {message}");
            }
            Some("dropped") => {
                assert!([format!("\"{field}\""), format!(".{field}\"")].iter().any(|path| DROPPED_BY_API_SERVER.contains(path)), "{field}");
            }
            Some("kubelet") if owner == "VolumeSource" => assert_eq!(check_with(&path), Ok(()), "{field}"),
            _ => {}
        }
    }
}
