//! The names of custom kinds. Of those that a definition asks for it gets what no other of its group has.

use crate::object_meta;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tricorn_meta::field::aggregate;
use tricorn_registry::Object;

/// What definitions name, and what is wrong where others have that name.
const FIELDS: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// What has become of the names that a definition asks for.
pub(super) struct NamingResult {
    /// All that it has now, of which some may be from before.
    pub accepted: Value,
    /// What it asks for and does not get: the reason for machines, and the one for people.
    pub conflict: Option<(&'static str, String)>,
}

/// A definition, and what has become of its names.
pub(super) type CrdNaming<'a> = (&'a Arc<Object>, NamingResult);

/// Names of a group that belong to somebody.
#[derive(Default)]
struct TakenNames<'a> {
    resources: HashSet<&'a str>,
    kinds: HashSet<&'a str>,
}

impl<'a> TakenNames<'a> {
    /// The names that compete for a field.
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
        // Names of one definition may be the same.
        granted.into_iter().for_each(|field| self.of(field).extend(name_list(&wanted[field])));
        object_meta::put_field(&mut accepted, "categories", wanted.get("categories").cloned());
        for needed in ["plural", "kind"] {
            accepted.entry(needed).or_insert_with(|| json!(""));
        }
        NamingResult { accepted: Value::Object(accepted), conflict }
    }
}

/// One name, or several.
fn name_list(names: &Value) -> Vec<&str> {
    match names {
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        name => name.as_str().into_iter().collect(),
    }
}

/// Judges the names that definitions ask for; the answer has them by name. Nobody loses what they have, and who came first is served first, whichever
/// server looks.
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

    /// A definition that was made at this moment, with more names or others.
    fn definition(plural: &str, created: u8, names: &Value) -> Value {
        let singular = plural.trim_end_matches('s');
        let mut all = json!({"plural": plural, "singular": singular, "kind": plural, "listKind": format!("{plural}List")});
        all.as_object_mut().unwrap().extend(names.as_object().unwrap().clone());
        let metadata = json!({"name": format!("{plural}.sea.example"), "creationTimestamp": created.to_string()});
        json!({"metadata": metadata, "spec": {"group": "sea.example", "names": all}})
    }

    /// One that has all its names.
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
    fn names_belong_to_who_has_them() {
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
                "the last complaint counts",
                accepted_definition("tridents", 3, none),
                json!({"singular": "trident", "listKind": "tridents"}),
                Some(("ListKindConflict", used("tridents"))),
            ),
            ("who came first", definition("tridents", 1, none), json!({"kind": "tridents"}), Some(("KindConflict", used("tridents")))),
            ("who came later", definition("tridents", 3, none), json!({"kind": "tridents"}), None),
            ("one name for both", definition("tridents", 3, none), json!({"singular": "crowns"}), None),
        ] {
            let found = results([definition("crowns", 2, &asked), other]).remove(0);
            assert_eq!(found.conflict, expected, "{what}");
        }
    }

    #[test]
    fn a_name_that_is_free_again_goes_to_one() {
        let asked = &json!({"kind": "Trident"});
        // Both have been refused while it was taken.
        let waiting = |plural: &str, created: u8| {
            let mut crd = definition(plural, created, asked);
            crd["status"]["acceptedNames"] = json!({"plural": plural, "kind": ""});
            crd
        };
        let found = results([waiting("crowns", 2), waiting("rivals", 1)]);
        assert_eq!(found.iter().map(|one| one.conflict.is_none()).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn a_name_that_is_not_to_be_had_leaves_the_others() {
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
