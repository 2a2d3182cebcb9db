//! Resolves name conflicts between CRDs. A CRD gets each requested name that no other CRD of its group has.

use crate::object_meta;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tricorn_meta::field::aggregate;
use tricorn_registry::Object;

/// The fields of `spec.names`, and the condition reason for a conflict in each.
const FIELDS: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// The outcome for one CRD's requested names.
pub(super) struct NamingResult {
    /// The new `acceptedNames`. A conflicting field keeps its previous value.
    pub accepted: Value,
    /// The reason and message of the last conflict.
    pub conflict: Option<(&'static str, String)>,
}

/// A CRD and the outcome for its names.
pub(super) type CrdNaming<'a> = (&'a Arc<Object>, NamingResult);

/// The names that are taken within a group.
#[derive(Default)]
struct TakenNames<'a> {
    resources: HashSet<&'a str>,
    kinds: HashSet<&'a str>,
}

impl<'a> TakenNames<'a> {
    /// The set of names that a field competes in.
    fn of(&mut self, field: &str) -> &mut HashSet<&'a str> {
        if matches!(field, "kind" | "listKind") { &mut self.kinds } else { &mut self.resources }
    }

    fn resolve_names(&mut self, crd: &'a Value) -> NamingResult {
        let (wanted, had) = (&crd["spec"]["names"], &crd["status"]["acceptedNames"]);
        let mut accepted = had.as_object().cloned().unwrap_or_default();
        let (mut conflict, mut granted) = (None, Vec::new());
        for (field, reason) in FIELDS {
            let (own, taken) = (name_list(&had[field]), self.of(field));
            let lost = name_list(&wanted[field]).into_iter().filter(|name| !own.contains(name) && taken.contains(name));
            let lost: Vec<String> = lost.map(|name| format!("\"{name}\" is already in use")).collect();
            if lost.is_empty() {
                object_meta::put_field(&mut accepted, field, wanted.get(field).cloned());
                granted.push(field);
            } else {
                conflict = Some((reason, aggregate(&lost)));
            }
        }
        // Take the names only now, because one CRD may use the same name in several fields.
        granted.into_iter().for_each(|field| self.of(field).extend(name_list(&wanted[field])));
        object_meta::put_field(&mut accepted, "categories", wanted.get("categories").cloned());
        for needed in ["plural", "kind"] {
            accepted.entry(needed).or_insert_with(|| json!(""));
        }
        NamingResult { accepted: Value::Object(accepted), conflict }
    }
}

/// The value of a field that holds one name or a list.
fn name_list(names: &Value) -> Vec<&str> {
    match names {
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        name => name.as_str().into_iter().collect(),
    }
}

/// Resolves the names of all CRDs, and returns them sorted by name. Accepted names are never taken away and older CRDs win, so every server
/// gets the same result.
pub(super) fn resolve_names(all: &[Arc<Object>]) -> Vec<CrdNaming<'_>> {
    let group = |crd: &Value| crd["spec"]["group"].as_str().unwrap_or_default().to_owned();
    let mut taken: HashMap<String, TakenNames<'_>> = HashMap::new();
    for crd in all {
        let taken = taken.entry(group(crd.value())).or_default();
        for (field, _) in FIELDS {
            taken.of(field).extend(name_list(&crd.value()["status"]["acceptedNames"][field]));
        }
    }
    let mut by_age: Vec<&Arc<Object>> = all.iter().collect();
    by_age.sort_by_cached_key(|crd| (object_meta::text(crd.value(), "creationTimestamp").to_owned(), crd.name().to_owned()));
    let results = by_age.into_iter().map(|crd| (crd, taken.entry(group(crd.value())).or_default().resolve_names(crd.value())));
    let mut results: Vec<_> = results.collect();
    results.sort_by(|(a, _), (b, _)| a.name().cmp(b.name()));
    results
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A CRD with this creation time, whose default names are overridden by `names`.
    fn definition(plural: &str, created: u8, names: &Value) -> Value {
        let singular = plural.trim_end_matches('s');
        let mut all = json!({"plural": plural, "singular": singular, "kind": plural, "listKind": format!("{plural}List")});
        all.as_object_mut().unwrap().extend(names.as_object().unwrap().clone());
        let metadata = json!({"name": format!("{plural}.sea.example"), "creationTimestamp": created.to_string()});
        json!({"metadata": metadata, "spec": {"group": "sea.example", "names": all}})
    }

    /// A CRD whose names have all been accepted.
    fn accepted_definition(plural: &str, created: u8, names: &Value) -> Value {
        let mut crd = definition(plural, created, names);
        crd["status"]["acceptedNames"] = crd["spec"]["names"].clone();
        crd
    }

    fn results<const N: usize>(all: [Value; N]) -> Vec<NamingResult> {
        let all = all.map(|crd| Arc::new(Object::unstored(crd).unwrap()));
        resolve_names(&all).into_iter().map(|(_, naming_result)| naming_result).collect()
    }

    #[test]
    fn conflicts_are_resolved_in_favour_of_the_owner() {
        let used = |name: &str| format!("\"{name}\" is already in use");
        let none = &json!({});
        for (what, other, asked, expected) in [
            ("nothing in common", accepted_definition("tridents", 3, none), json!({"shortNames": ["c"]}), None),
            (
                "a short name",
                accepted_definition("tridents", 3, &json!({"shortNames": ["t"]})),
                json!({"shortNames": ["c", "t"]}),
                Some(("ShortNamesConflict", used("t"))),
            ),
            (
                "several",
                accepted_definition("tridents", 3, &json!({"shortNames": ["t", "u"]})),
                json!({"shortNames": ["t", "u"]}),
                Some(("ShortNamesConflict", format!("[{}, {}]", used("t"), used("u")))),
            ),
            (
                "another's plural",
                accepted_definition("tridents", 3, none),
                json!({"shortNames": ["tridents"]}),
                Some(("ShortNamesConflict", used("tridents"))),
            ),
            ("a kind", accepted_definition("tridents", 3, none), json!({"kind": "tridents"}), Some(("KindConflict", used("tridents")))),
            (
                "the last conflict is reported",
                accepted_definition("tridents", 3, none),
                json!({"singular": "trident", "listKind": "tridents"}),
                Some(("ListKindConflict", used("tridents"))),
            ),
            ("an older CRD", definition("tridents", 1, none), json!({"kind": "tridents"}), Some(("KindConflict", used("tridents")))),
            ("a newer CRD", definition("tridents", 3, none), json!({"kind": "tridents"}), None),
            ("one name for both", definition("tridents", 3, none), json!({"singular": "crowns"}), None),
        ] {
            let found = results([definition("crowns", 2, &asked), other]).remove(0);
            assert_eq!(found.conflict, expected, "{what}");
        }
    }

    #[test]
    fn a_freed_name_goes_to_the_oldest_crd() {
        let asked = &json!({"kind": "Trident"});
        // Both were refused the name while it was taken.
        let waiting = |plural: &str, created: u8| {
            let mut crd = definition(plural, created, asked);
            crd["status"]["acceptedNames"] = json!({"plural": plural, "kind": ""});
            crd
        };
        let found = results([waiting("crowns", 2), waiting("rivals", 1)]);
        assert_eq!(found.iter().map(|one| one.conflict.is_none()).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn a_conflict_does_not_block_the_other_names() {
        let mut crowns = definition("crowns", 2, &json!({"kind": "Crown", "shortNames": ["c", "tridents"], "categories": ["all"]}));
        crowns["status"]["acceptedNames"] = json!({"plural": "crowns", "kind": "Crown", "shortNames": ["c"]});
        let found =
            results([crowns, definition("rivals", 3, &json!({"kind": "tridents"})), accepted_definition("tridents", 1, &json!({}))]);
        let expected = json!({
            "plural": "crowns", "singular": "crown", "kind": "Crown", "listKind": "crownsList", "shortNames": ["c"], "categories": ["all"],
        });
        assert_eq!((found[0].conflict.as_ref().map(|(reason, _)| *reason), &found[0].accepted), (Some("ShortNamesConflict"), &expected));
        assert_eq!((&found[1].accepted["plural"], &found[1].accepted["kind"]), (&json!("rivals"), &json!("")));
    }
}
