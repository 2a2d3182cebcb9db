//! Compares two objects and returns the differences as field sets.

use std::collections::HashMap;

use serde_json::{Map, Value};
use tricorn_meta::json::equal;

use crate::fieldpath::{FieldSet, field};
use crate::managed_fields::WriteContext;
use crate::typed::{MergeShape, Type, list_elements};

/// The paths that differ between two objects.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// Only in the new object.
    pub(crate) added: FieldSet,
    /// In both objects, with different values.
    pub(crate) modified: FieldSet,
    /// Only in the old object.
    pub(crate) removed: FieldSet,
}

impl Comparison {
    /// Whether nothing differs.
    pub(crate) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.modified.is_empty() && self.removed.is_empty()
    }

    /// Takes out the union of the added and modified paths.
    pub(crate) fn take_changed(&mut self) -> FieldSet {
        let mut changed = std::mem::take(&mut self.added);
        changed.union(std::mem::take(&mut self.modified));
        changed
    }

    /// Drops the paths that this write never owns.
    pub(crate) fn ignore(&mut self, writer: &WriteContext<'_>) {
        [&mut self.added, &mut self.modified, &mut self.removed].into_iter().for_each(|set| writer.remove_unowned(set));
    }

    fn put(&mut self, path_element: impl FnOnce() -> String, own: Option<Difference>, children: Comparison) {
        if own.is_none() && children.is_empty() {
            return;
        }
        let path_element = path_element();
        if own == Some(Difference::Modified) || !children.modified.is_empty() {
            self.modified.put(path_element.clone(), own == Some(Difference::Modified), children.modified);
        }
        if own == Some(Difference::Removed) || !children.removed.is_empty() {
            self.removed.put(path_element.clone(), own == Some(Difference::Removed), children.removed);
        }
        self.added.put(path_element, own == Some(Difference::Added), children.added);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Difference {
    Added,
    Modified,
    Removed,
}

/// Metadata that identifies the object or is maintained by the server. No manager owns it.
pub(crate) const NEVER_OWNED: [&str; 9] =
    ["name", "namespace", "creationTimestamp", "selfLink", "uid", "clusterName", "generation", "managedFields", "resourceVersion"];

/// The type and metadata fields that no manager owns.
pub(crate) fn never_owned() -> FieldSet {
    let mut set = FieldSet::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert_fields(&[name]);
    }
    for name in NEVER_OWNED {
        set.insert_fields(&["metadata", name]);
    }
    set
}

/// Compares two objects of one type, ignoring [`NEVER_OWNED`].
pub(crate) fn compare(of: Type<'_>, old: &Value, new: &Value) -> Comparison {
    let mut changes = Comparison::default();
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return changes };
    compare_fields(of, Some(old), Some(new), &mut changes, &|name| matches!(name, "apiVersion" | "kind" | "metadata"));
    let mut metadata = Comparison::default();
    let of_metadata = of.field("metadata").0;
    match (old.get("metadata").and_then(Value::as_object), new.get("metadata").and_then(Value::as_object)) {
        (None, None) => {}
        (old, new) => compare_fields(of_metadata, old, new, &mut metadata, &|name| NEVER_OWNED.contains(&name)),
    }
    changes.put(|| field("metadata"), None, metadata);
    changes
}

fn compare_fields(
    of: Type<'_>,
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
    out: &mut Comparison,
    skip: &dyn Fn(&str) -> bool,
) {
    let mut same_position = new.into_iter().flatten();
    for (name, value) in old.into_iter().flatten() {
        let other = match same_position.next() {
            Some((other, value)) if other == name => Some(value),
            _ => new.and_then(|n| n.get(name)),
        };
        // Most fields are equal, and need no schema lookup.
        if !other.is_some_and(|other| equal(value, other)) && !skip(name) {
            compare_element(|| field(name), of.field(name).0, Some(value), other, out);
        }
    }
    let mut same_position = old.into_iter().flat_map(Map::keys);
    for (name, value) in new.into_iter().flatten() {
        if same_position.next() != Some(name) && !skip(name) && old.is_none_or(|o| !o.contains_key(name)) {
            compare_element(|| field(name), of.field(name).0, None, Some(value), out);
        }
    }
}

/// Compares the old and new value of one path element. `None` means absent.
fn compare_element(path_element: impl FnOnce() -> String, of: Type<'_>, old: Option<&Value>, new: Option<&Value>, out: &mut Comparison) {
    let mut children = Comparison::default();
    let leaf = match (old, new) {
        (Some(old), Some(new)) => compare_values(of, old, new, &mut children),
        (Some(value), None) | (None, Some(value)) => {
            record_subtree(of, value, old.is_some(), &mut children);
            false
        }
        (None, None) => return,
    };
    let own = match (old, new) {
        (None, Some(_)) => Some(Difference::Added),
        (Some(_), None) => Some(Difference::Removed),
        (Some(old), Some(new)) if leaf && old != new => Some(Difference::Modified),
        _ => None,
    };
    out.put(path_element, own, children);
}

/// Records all paths below a value that exists on one side only.
fn record_subtree(of: Type<'_>, value: &Value, was: bool, out: &mut Comparison) {
    let mut set = FieldSet::default();
    collect_all_paths(of, value, &mut set);
    if was {
        out.removed = set;
    } else {
        out.added = set;
    }
}

/// Every path below `value`, inner nodes included.
fn collect_all_paths(of: Type<'_>, value: &Value, set: &mut FieldSet) {
    match (of.shape(value), value) {
        (MergeShape::Map, Value::Object(object)) => {
            for (name, value) in object {
                let mut children = FieldSet::default();
                collect_all_paths(of.field(name).0, value, &mut children);
                set.put(field(name), true, children);
            }
        }
        (shape @ (MergeShape::Set | MergeShape::Keyed(..)), Value::Array(list)) => {
            for (path_element, element) in list_elements(&shape, list).unwrap_or_default().into_iter().zip(list) {
                let mut children = FieldSet::default();
                if matches!(shape, MergeShape::Keyed(..)) {
                    collect_all_paths(of.element(), element, &mut children);
                }
                set.put_element(path_element, children);
            }
        }
        _ => {}
    }
}

/// Compares two values. Returns true if they are leaves, which the caller compares for equality.
fn compare_values(of: Type<'_>, old: &Value, new: &Value, out: &mut Comparison) -> bool {
    match (old, new) {
        (Value::Object(a), Value::Object(b)) => {
            if matches!(of.shape(old), MergeShape::Leaf) || (a.is_empty() && b.is_empty()) {
                return true;
            }
            compare_fields(of, Some(a), Some(b), out, &|_| false);
            false
        }
        (Value::Array(a), Value::Array(b)) => {
            let shape = of.shape(old);
            if matches!(shape, MergeShape::Leaf) || (a.is_empty() && b.is_empty()) {
                return true;
            }
            if !equal(old, new) {
                compare_lists(of, &shape, a, b, out);
            }
            false
        }
        // Null counts as an empty list or map if the other side is one.
        (Value::Null, filled) | (filled, Value::Null) if is_filled_container(of, filled) => {
            record_subtree(of, filled, new.is_null(), out);
            false
        }
        _ => {
            if old != new {
                let (mut old_side, mut new_side) = (Comparison::default(), Comparison::default());
                record_subtree(of, old, true, &mut old_side);
                record_subtree(of, new, false, &mut new_side);
                out.removed = old_side.removed;
                out.added = new_side.added;
            }
            true
        }
    }
}

/// Whether `value` is a non-empty list or map that is not atomic.
pub(crate) fn is_filled_container(of: Type<'_>, value: &Value) -> bool {
    let filled = match value {
        Value::Object(o) => !o.is_empty(),
        Value::Array(l) => !l.is_empty(),
        _ => false,
    };
    filled && !matches!(of.shape(value), MergeShape::Leaf)
}

fn compare_lists(of: Type<'_>, shape: &MergeShape<'_>, old: &[Value], new: &[Value], out: &mut Comparison) {
    let (Ok(old_elements), Ok(new_elements)) = (list_elements(shape, old), list_elements(shape, new)) else {
        return;
    };
    let kind = if matches!(shape, MergeShape::Set) { Type::Deduced } else { of.element() };
    let (was, is) = (group_by_element(&old_elements, old), group_by_element(&new_elements, new));
    for (path_element, before) in &was {
        compare_same_key(path_element, kind, before, is.get(path_element).map(Vec::as_slice).unwrap_or_default(), out);
    }
    for (path_element, now) in is.iter().filter(|(path_element, _)| !was.contains_key(*path_element)) {
        compare_same_key(path_element, kind, &[], now, out);
    }
}

/// Compares the list items that have the same key. Duplicates cannot be told apart, so they are treated as one atomic value.
fn compare_same_key(path_element: &str, of: Type<'_>, old: &[&Value], new: &[&Value], out: &mut Comparison) {
    let path_element = || path_element.to_owned();
    match (old, new) {
        ([] | [_], [] | [_]) => compare_element(path_element, of, old.first().copied(), new.first().copied(), out),
        ([_, _, ..], [_, _, ..]) if old == new => {}
        ([_, _, ..], [_, _, ..]) => out.put(path_element, Some(Difference::Modified), Comparison::default()),
        ([_, _, ..], _) => {
            compare_element(path_element, of, None, new.first().copied(), out);
            out.put(path_element, Some(Difference::Removed), Comparison::default());
        }
        _ => {
            compare_element(path_element, of, old.first().copied(), None, out);
            out.put(path_element, Some(Difference::Added), Comparison::default());
        }
    }
}

fn group_by_element<'v>(path_elements: &'v [String], list: &'v [Value]) -> HashMap<&'v str, Vec<&'v Value>> {
    let mut found: HashMap<&str, Vec<&Value>> = HashMap::with_capacity(list.len());
    for (path_element, value) in path_elements.iter().zip(list) {
        found.entry(path_element).or_default().push(value);
    }
    found
}
