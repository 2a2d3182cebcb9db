//! FieldsV1, the JSON form of a [`FieldSet`]. Union and subtraction work on the JSON in place, so that a write that touches three fields
//! does not decode the sets of ten managers.

use serde_json::{Map, Value};

use super::element::canonical;
use super::set::{Entry, FieldSet};

/// The key that marks the parent path itself as a member of the set.
const SELF_MARKER: &str = ".";

impl FieldSet {
    /// Parses FieldsV1. Fails on an unknown path element.
    pub fn from_fields_v1(fields: &Value) -> Result<FieldSet, String> {
        let mut set = FieldSet::default();
        let Some(fields) = fields.as_object() else {
            return if fields.is_null() { Ok(set) } else { Err("fieldsV1 must be an object".into()) };
        };
        for (path_element, children) in fields {
            if path_element == SELF_MARKER {
                continue;
            }
            let path_element = canonical(path_element).ok_or_else(|| format!("unknown path element {path_element:?} in fieldsV1"))?;
            let member = children.as_object().is_none_or(|b| b.is_empty() || b.contains_key(SELF_MARKER));
            set.put(path_element, member, FieldSet::from_fields_v1(children)?);
        }
        Ok(set)
    }

    /// Writes FieldsV1.
    pub fn to_fields_v1(&self) -> Value {
        Value::Object(encode(self, false))
    }
}

/// Encodes the children of a path, preceded by the self marker if `member` is set.
fn encode(set: &FieldSet, member: bool) -> Map<String, Value> {
    let mark = member && !set.is_empty();
    let mut fields = Map::with_capacity(set.entries.len() + usize::from(mark));
    if mark {
        fields.insert(SELF_MARKER.into(), Value::Object(Map::new()));
    }
    for (path_element, entry) in &set.entries {
        fields.insert(path_element.to_string(), encode_entry(entry));
    }
    fields
}

fn encode_entry(entry: &Entry) -> Value {
    Value::Object(encode(&entry.children, entry.member))
}

/// Takes the paths of `set` out of FieldsV1 in place.
pub(crate) fn subtract_encoded(fields: &mut Map<String, Value>, set: &FieldSet) {
    if set.is_empty() {
        return;
    }
    // Use one pass, because each single removal would shift all later entries.
    fields.retain(|path_element, children| match (set.find(path_element), children) {
        (Some(entry), Value::Object(children)) => subtract_entry(children, entry),
        _ => true,
    });
}

/// Subtracts `entry` from the encoded children of a path element. Returns whether the element is still needed.
fn subtract_entry(children: &mut Map<String, Value>, entry: &Entry) -> bool {
    if children.is_empty() {
        return !entry.member;
    }
    if entry.member {
        children.shift_remove(SELF_MARKER);
    }
    let member = children.contains_key(SELF_MARKER);
    subtract_encoded(children, &entry.children);
    if member && children.len() == 1 {
        // A member without children is encoded as an empty object.
        children.clear();
        return true;
    }
    !children.is_empty()
}

/// Adds the paths of `set` to FieldsV1 in place, keeping the keys sorted.
pub(crate) fn union_encoded(fields: &mut Map<String, Value>, set: &FieldSet) {
    let mut unsorted = false;
    for (path_element, entry) in &set.entries {
        match fields.get_mut(path_element.as_ref()) {
            Some(Value::Object(children)) => {
                let leaf = children.is_empty();
                if leaf && entry.children.is_empty() {
                    continue;
                }
                if leaf || (entry.member && !children.contains_key(SELF_MARKER)) {
                    children.shift_insert(0, SELF_MARKER.into(), Value::Object(Map::new()));
                }
                union_encoded(children, &entry.children);
            }
            _ => {
                fields.insert(path_element.to_string(), encode_entry(entry));
                unsorted = true;
            }
        }
    }
    if unsorted {
        fields.sort_keys();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn arbitrary_set() -> impl Strategy<Value = FieldSet> {
        let path =
            prop::collection::vec(prop_oneof![Just("f:a"), Just("f:b"), Just("k:{\"name\":\"x\"}"), Just("v:1"), Just("v:\"s\"")], 1..4);
        prop::collection::vec(path, 0..8).prop_map(|paths| {
            let mut set = FieldSet::default();
            for path in paths {
                let mut at = &mut set;
                for path_element in &path[..path.len() - 1] {
                    at = &mut at.entry(path_element).children;
                }
                at.entry(path[path.len() - 1]).member = true;
            }
            set
        })
    }

    fn object(set: &FieldSet) -> Map<String, Value> {
        set.to_fields_v1().as_object().unwrap().clone()
    }

    proptest! {
        #[test]
        fn fields_v1_round_trips(set in arbitrary_set()) {
            prop_assert_eq!(FieldSet::from_fields_v1(&set.to_fields_v1()).unwrap(), set);
        }

        #[test]
        fn operations_on_json_agree_with_operations_on_sets(a in arbitrary_set(), b in arbitrary_set()) {
            let mut encoded = object(&a);
            union_encoded(&mut encoded, &b);
            let mut decoded = a.clone();
            decoded.union(b.clone());
            prop_assert_eq!(&Value::Object(encoded), &decoded.to_fields_v1());

            let mut encoded = object(&a);
            subtract_encoded(&mut encoded, &b);
            let mut decoded = a.clone();
            decoded.subtract(&b);
            prop_assert_eq!(&Value::Object(encoded), &decoded.to_fields_v1());
        }

        #[test]
        fn set_laws(a in arbitrary_set(), b in arbitrary_set()) {
            let both = a.intersection(&b);
            let mut only = a.clone();
            only.subtract(&b);
            prop_assert!(only.intersection(&b).is_empty());
            let mut whole = only.clone();
            whole.union(both);
            prop_assert_eq!(whole, a.clone());
            prop_assert_eq!(a.intersection(&b), b.intersection(&a));
        }
    }

    #[test]
    fn path_elements_are_normalized() {
        let set =
            FieldSet::from_fields_v1(&json!({"f:ports": {"k:{ \"protocol\": \"TCP\", \"port\": 80 }": {".": {}, "f:port": {}}}})).unwrap();
        assert_eq!(set.to_fields_v1(), json!({"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}}));
        assert_eq!(set.paths(), [r#".ports[port=80,protocol="TCP"]"#, r#".ports[port=80,protocol="TCP"].port"#]);
        assert!(FieldSet::from_fields_v1(&json!({"x:a": {}})).is_err());
        let quoted = json!({r#"k:{"a\"b":1}"#: {}});
        assert_eq!(FieldSet::from_fields_v1(&quoted).unwrap().to_fields_v1(), quoted);
    }
}
