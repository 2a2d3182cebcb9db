//! Removes the fields that a manager no longer applies, unless another manager owns them.

use serde_json::Value;

use crate::fieldpath::{FieldSet, field};
use crate::typed::{MergeShape, Type, list_elements, to_set, with_named_parents};

/// Removes from `merged` the fields in `last` (the manager's previous set) that no manager owns any more. `owned` is the union of all
/// current sets, including the applying manager's. An owned list or map stays even if its last item is removed.
pub(crate) fn prune(of: Type<'_>, merged: Value, last: &FieldSet, owned: &FieldSet, emptied: EmptyContainer) -> Value {
    if last.is_empty() {
        return merged;
    }
    let last = with_named_parents(of, last.clone());
    let mut without_last = merged.clone();
    remove(of, &mut without_last, &last, EmptyContainer::BecomesNull);

    let all = with_named_parents(of, to_set(of, &merged));
    let mut keep = with_named_parents(of, to_set(of, &without_last));
    let owned = with_named_parents(of, owned.clone());
    keep.union(owned.clone());
    let mut drop = all.clone();
    drop.subtract(&keep);
    let mut owned_only = merged.clone();
    remove(of, &mut owned_only, &drop, EmptyContainer::BecomesNull);

    // Unowned fields that were removed along with a parent are restored, unless the manager applied them before.
    let mut drop = all;
    drop.subtract(&with_named_parents(of, to_set(of, &owned_only)));
    let mut drop = drop.intersection(&last);
    // A struct that contains only an empty list has no path of its own at this point, but must stay if it is owned.
    drop.subtract(&owned);
    let mut pruned = merged;
    remove(of, &mut pruned, &drop, emptied);
    pruned
}

/// Removes everything from `value` except the paths in `set` and their ancestors. `apiVersion` and `kind` stay, because conversion needs
/// them.
pub(crate) fn retain_only(of: Type<'_>, value: &mut Value, mut set: FieldSet) {
    set.insert_fields(&["apiVersion"]);
    set.insert_fields(&["kind"]);
    set.mark_all_parents();
    let mut rest = with_named_parents(of, to_set(of, value));
    rest.subtract(&set);
    remove(of, value, &rest, EmptyContainer::Removed);
}

/// What happens to a list or map when its last item is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EmptyContainer {
    /// It becomes null, so that its own path still exists.
    BecomesNull,
    /// It stays, empty.
    Kept,
    Removed,
}

/// Removes the paths of `set` from `value`. Returns false if `value` itself must be removed.
fn remove(of: Type<'_>, value: &mut Value, set: &FieldSet, emptied: EmptyContainer) -> bool {
    if set.is_empty() {
        return true;
    }
    let left = match (of.shape(value), &mut *value) {
        (MergeShape::Map, Value::Object(object)) => {
            object.retain(|name, value| {
                let path_element = field(name);
                if set.has_member(&path_element) {
                    return false;
                }
                set.children(&path_element).is_none_or(|children| remove(of.field(name).0, value, children, emptied))
            });
            !object.is_empty()
        }
        (shape @ (MergeShape::Set | MergeShape::Keyed(..)), Value::Array(list)) => {
            let Ok(path_elements) = list_elements(&shape, list) else { return true };
            let mut path_elements = path_elements.into_iter();
            list.retain_mut(|element| {
                let Some(path_element) = path_elements.next() else { return true };
                if set.has_member(&path_element) {
                    return false;
                }
                if let Some(children) = set.children(&path_element) {
                    remove(of.element(), element, children, emptied);
                }
                true
            });
            !list.is_empty()
        }
        (_, Value::Object(_) | Value::Array(_)) if emptied == EmptyContainer::Kept => return false,
        (_, Value::Object(_) | Value::Array(_)) => false,
        _ => true,
    };
    if !left && emptied == EmptyContainer::BecomesNull {
        *value = Value::Null;
    }
    left || emptied != EmptyContainer::Removed
}
