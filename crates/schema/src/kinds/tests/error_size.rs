//! Tests that errors and warnings grow at most linearly with the object. Otherwise a 3 MB request could make the server write gigabytes.

use super::*;
use crate::{SchemaNode, ValueType, catalog};

/// How the items of a list differ from each other.
#[derive(Clone, Copy, Debug)]
enum Items {
    Identical,
    Distinct,
    /// Distinct, and no field refers to a name that another field has.
    Unrelated,
    /// Like `Unrelated`, but the strings of the first item grow with the list, and every boolean is true.
    LongStrings,
}

struct Generator {
    length: usize,
    /// The maximum depth.
    levels: usize,
    items: Items,
    made: usize,
}

impl Generator {
    /// A value for position `index` of its list. Only the first item has nested lists and maps, so the size is linear in the length.
    fn value(&mut self, node: SchemaNode<'_>, index: usize, depth: usize) -> Option<Value> {
        self.made += 1;
        let mark = match self.items {
            Items::Identical => 1,
            Items::Distinct => index + 1,
            Items::Unrelated | Items::LongStrings => self.made,
        };
        let (is_rich, is_wordy) = (index == 0 && depth < self.levels, matches!(self.items, Items::LongStrings));
        Some(match (node.kind(), node.items(), node.additional_properties()) {
            (ValueType::Array, Some(item), _) if is_rich => {
                (0..self.length).filter_map(|index| self.value(item, index, depth + 1)).collect()
            }
            (ValueType::Object, _, Some(entry)) if is_rich => {
                (0..self.length).filter_map(|index| Some((format!("n{}", index + 1), self.value(entry, index, depth + 1)?))).collect()
            }
            (ValueType::Object, _, None) if depth < self.levels => {
                // Later items only get their top-level fields.
                let below = if index == 0 { depth + 1 } else { (depth + 1).max(self.levels - 1) };
                let names = node.field_names().filter(|name| *name != "managedFields");
                names.filter_map(|name| Some((name, self.value(node.field(name)?, index, below)?))).collect()
            }
            (ValueType::String, ..) if node.format().is_none() && is_wordy && index == 0 => {
                format!("n{mark}{}", "x".repeat(self.length * 50)).into()
            }
            (ValueType::Boolean, ..) if is_wordy => true.into(),
            (ValueType::String, ..) if node.format().is_none() => format!("n{mark}").into(),
            (ValueType::Integer | ValueType::IntOrString, ..) => mark.into(),
            (ValueType::Quantity, ..) => mark.to_string().into(),
            _ => return None,
        })
    }
}

/// The bytes of errors and warnings on create and update, per byte of the object.
fn error_bytes_per_input_byte(resource: &crate::Resource, items: Items, length: usize) -> f64 {
    let (group, kind) = (resource.group.as_str(), resource.kind.as_str());
    // CRD schemas are recursive.
    let levels = if kind == "CustomResourceDefinition" { 7 } else { 12 };
    let made = |items| {
        let mut object = Generator { length, levels, items, made: 0 }.value(resource.schema().unwrap(), 0, 0).unwrap();
        crate::defaults::apply_defaults(group, kind, &mut object);
        object
    };
    let (new, old) = (made(items), made(Items::Distinct));
    let mut first = new.clone();
    prepare_for_create(group, kind, &mut first);
    let mut errors_for = texts(&validate_create(group, kind, resource.namespaced, &first));
    errors_for.extend(warnings(group, kind, &first, None));
    for part in [None, Some("status"), Some("resize"), Some("ephemeralcontainers")] {
        if part.is_none_or(|part| resource.subresource(part).is_some()) {
            let mut next = new.clone();
            prepare_for_update(group, kind, &mut next, &old, part);
            errors_for.extend(texts(&update_errors(group, kind, &next, &old, part)));
        }
    }
    errors_for.iter().map(String::len).sum::<usize>() as f64 / new.to_string().len() as f64
}

#[test]
fn errors_grow_linearly_with_list_length() {
    let mut problems = Vec::new();
    for resource in catalog().resources().filter(|resource| resource.has_verb("create") && resource.schema().is_some()) {
        for items in [Items::Identical, Items::Distinct, Items::Unrelated, Items::LongStrings] {
            let (short, long) = (error_bytes_per_input_byte(resource, items, 40), error_bytes_per_input_byte(resource, items, 160));
            if long > short * 1.25 {
                problems.push(format!("{} {items:?}: {short:.1} bytes for each, and {long:.1} at four times the length", resource.kind));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn a_label_that_is_too_long_is_not_copied_into_selectors() {
    let mut new = pod(json!({"topologySpreadConstraints": [{"labelSelector": {}, "matchLabelKeys": vec!["a"; 100]}]}));
    new["metadata"]["labels"] = json!({"a": "x".repeat(100_000)});
    prepare_for_create("", "Pod", &mut new);
    assert!(new.to_string().len() < 200_000);
}

#[test]
fn pod_list_items_are_limited() {
    let is_refused = |sources: usize| {
        let new = pod(json!({"volumes": [{"name": "v", "projected": {"sources": vec![json!({}); sources]}}]}));
        texts(&validate_create("", "Pod", true, &new)).concat().contains("in all its lists")
    };
    assert_eq!([9_990, 10_000].map(is_refused), [false, true]);
}
