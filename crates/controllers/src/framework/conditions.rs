//! Lists of the standard `Condition`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// Adds a condition, or replaces the one of its type. The transition time changes only with the status.
pub(crate) fn set(conditions: &mut Vec<Condition>, new: Condition) {
    match conditions.iter_mut().find(|old| old.type_ == new.type_) {
        Some(old) if old.status == new.status => *old = Condition { last_transition_time: old.last_transition_time.clone(), ..new },
        Some(old) => *old = new,
        None => conditions.push(new),
    }
}
