//! The two patches that know nothing of kinds.

use serde_json::{Map, Value};
use tricorn_meta::json::{MAX_DEPTH, nests_deeper};
use tricorn_meta::{Reason, Status};

/// Operations that one JSON patch may have; a longer one is refused with 413.
pub const MAX_JSON_PATCH_OPERATIONS: usize = 10_000;

/// What the copies of one JSON patch may come to, in bytes of JSON: each of them could double the object.
const MAX_COPIED_BYTES: usize = 3 << 20;

/// Values that one JSON patch may move, or push aside in their lists and objects: each of its operations could do so with all there are.
const MAX_MOVED_VALUES: usize = 1 << 26;

/// What the operations of a patch have taken so far.
#[derive(Default)]
struct Spent {
    copied_bytes: usize,
    moved_values: usize,
}

/// Applies a JSON patch (RFC 6902). On an error `target` is as it was.
///
/// Where upstream's library is not as the RFC has it, this goes with the library, since clients count on it: a member that is not there can be
/// replaced and tests as null (kube-rs adds the first finalizer so), a value that is not given is null, and negative numbers count from a
/// list's end.
///
/// A patch that is no list of operations is a 400; one that does not fit the object (a failed test, a missing path) a 422.
pub fn json_patch(target: &mut Value, patch: &Value) -> Result<(), Status> {
    let operations = patch
        .as_array()
        .filter(|operations| operations.iter().all(Value::is_object))
        .ok_or_else(|| Status::bad_request("error decoding patch: a JSON patch must be an array of operations"))?;
    if operations.len() > MAX_JSON_PATCH_OPERATIONS {
        let message = format!("The allowed maximum operations in a JSON patch is {MAX_JSON_PATCH_OPERATIONS}, got {}", operations.len());
        return Err(Status::too_large(message));
    }
    let mut changed = target.clone();
    let mut spent = Spent::default();
    for (number, operation) in operations.iter().enumerate() {
        operate(&mut changed, operation, &mut spent).map_err(|why| rejected(&format!("operation '/{number}' failed: {why}")))?;
    }
    *target = changed;
    Ok(())
}

/// What the server says of a patch that is well-formed but does not fit; clients match on the text, the cause is ours.
fn rejected(why: &str) -> Status {
    let cause = tricorn_meta::StatusCause { reason: "UnexpectedServerResponse".into(), message: why.into(), field: String::new() };
    let details = tricorn_meta::StatusDetails { causes: vec![cause], ..Default::default() };
    Status::custom(422, Reason::Invalid, "the server rejected our request due to an error in our request", Some(details))
}

/// Carries out one operation.
fn operate(document: &mut Value, operation: &Value, spent: &mut Spent) -> Result<(), String> {
    if spent.moved_values > MAX_MOVED_VALUES {
        return Err(format!("a patch may not move more than {MAX_MOVED_VALUES} values"));
    }
    let text = |key: &str| operation.get(key).and_then(Value::as_str).ok_or_else(|| format!("it has no {key:?}"));
    let value = || operation.get("value").cloned().unwrap_or_default();
    let path = text("path")?;
    match text("op")? {
        "add" => add(document, path, value(), spent),
        "remove" => take(document, path, spent).map(drop),
        "replace" => replace(document, path, value()),
        "move" => {
            let moved = take(document, text("from")?, spent)?;
            spent.moved_values += values_in(&moved);
            add(document, path, moved, spent)
        }
        "copy" => {
            let value = find(document, text("from")?)?.clone();
            spent.copied_bytes += value.to_string().len();
            if spent.copied_bytes > MAX_COPIED_BYTES {
                return Err(format!("the copies of a patch may not come to more than {MAX_COPIED_BYTES} bytes"));
            }
            add(document, path, value, spent)
        }
        "test" if *find(document, path)? == value() => Ok(()),
        "test" => Err(format!("{path:?} has another value")),
        other => Err(format!("there is no operation {other:?}")),
    }
}

fn values_in(value: &Value) -> usize {
    1 + match value {
        Value::Object(object) => object.values().map(values_in).sum(),
        Value::Array(list) => list.iter().map(values_in).sum(),
        _ => 0,
    }
}

fn nowhere(path: &str) -> String {
    format!("{path:?} leads nowhere")
}

/// What holds the place that a path leads to, and the place's name in it.
fn place<'v>(document: &'v mut Value, path: &str) -> Result<(&'v mut Value, String), String> {
    let unescaped = |step: &str| step.replace("~1", "/").replace("~0", "~");
    let (above, name) = path.rsplit_once('/').ok_or_else(|| nowhere(path))?;
    let mut holder = document;
    for step in above.split('/').skip(1) {
        holder = member(holder, &unescaped(step)).ok_or_else(|| nowhere(path))?;
    }
    Ok((holder, unescaped(name)))
}

fn member<'v>(holder: &'v mut Value, name: &str) -> Option<&'v mut Value> {
    match holder {
        Value::Object(object) => object.get_mut(name),
        Value::Array(list) => {
            let at = index(name, list.len())?;
            list.get_mut(at)
        }
        _ => None,
    }
}

/// The place in a list of this length that a step names.
fn index(name: &str, length: usize) -> Option<usize> {
    let at: isize = name.parse().ok()?;
    let at = if at < 0 { length.checked_add_signed(at)? } else { at.unsigned_abs() };
    (at < length).then_some(at)
}

/// The value at a path; null for a member that is not there.
fn find<'v>(document: &'v mut Value, path: &str) -> Result<&'v Value, String> {
    if path.is_empty() {
        return Ok(document);
    }
    let (holder, name) = place(document, path)?;
    match holder {
        Value::Object(object) => Ok(object.get(&name).unwrap_or(&Value::Null)),
        other => member(other, &name).map(|found| &*found).ok_or_else(|| nowhere(path)),
    }
}

/// Refuses a value that would nest too deeply at this path: step by step a patch could nest an object deeper than any stack is.
fn check_depth(path: &str, value: &Value) -> Result<(), String> {
    let left = MAX_DEPTH.saturating_sub(path.matches('/').count());
    if nests_deeper(value, left) { Err(format!("{path:?} would nest deeper than {MAX_DEPTH} levels")) } else { Ok(()) }
}

fn add(document: &mut Value, path: &str, value: Value, spent: &mut Spent) -> Result<(), String> {
    check_depth(path, &value)?;
    let (holder, name) = place(document, path)?;
    match holder {
        Value::Object(object) => {
            object.insert(name, value);
        }
        Value::Array(list) if name == "-" => list.push(value),
        Value::Array(list) => {
            let at = index(&name, list.len() + 1).ok_or_else(|| nowhere(path))?;
            spent.moved_values += list.len() - at;
            list.insert(at, value);
        }
        _ => return Err(nowhere(path)),
    }
    Ok(())
}

fn replace(document: &mut Value, path: &str, value: Value) -> Result<(), String> {
    check_depth(path, &value)?;
    if path.is_empty() {
        *document = value;
        return Ok(());
    }
    let (holder, name) = place(document, path)?;
    if let Value::Object(object) = holder {
        object.insert(name, value);
    } else {
        *member(holder, &name).ok_or_else(|| nowhere(path))? = value;
    }
    Ok(())
}

fn take(document: &mut Value, path: &str, spent: &mut Spent) -> Result<Value, String> {
    let (holder, name) = place(document, path)?;
    let taken = match holder {
        Value::Object(object) => object.shift_remove(&name).inspect(|_| spent.moved_values += object.len()),
        Value::Array(list) => index(&name, list.len()).inspect(|at| spent.moved_values += list.len() - at).map(|at| list.remove(at)),
        _ => None,
    };
    taken.ok_or_else(|| nowhere(path))
}

/// Applies a JSON merge patch (RFC 7396) to an object.
pub fn merge_patch(target: &mut Value, patch: &Value) -> Result<(), Status> {
    let patch = patch.as_object().ok_or_else(|| Status::bad_request("error decoding patch: a merge patch must be an object"))?;
    merge_object(target, patch);
    Ok(())
}

fn merge_object(target: &mut Value, patch: &Map<String, Value>) {
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(object) = target else { return };
    for (name, value) in patch {
        match value {
            Value::Object(below) => merge_object(object.entry(name.as_str()).or_insert(Value::Null), below),
            other => {
                object.insert(name.clone(), without_nulls(other));
            }
        }
    }
    remove_nulled(object, patch);
}

/// Takes out the fields that a patch has made null, all at once: one by one, those behind them would move each time.
pub(crate) fn remove_nulled(object: &mut Map<String, Value>, patch: &Map<String, Value>) {
    object.retain(|name, value| !value.is_null() || !patch.contains_key(name));
}

/// A value whose objects have no nulls; upstream's library takes them out of lists too. The elements of lists stay.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(object) => {
            let kept = object.iter().filter(|(_, value)| !value.is_null());
            Value::Object(kept.map(|(name, value)| (name.clone(), without_nulls(value))).collect())
        }
        Value::Array(list) => Value::Array(list.iter().map(without_nulls).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn merge_patch_as_in_the_rfc() {
        let cases = [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
            (json!({"a": [1]}), json!({"a": [2, 3]}), json!({"a": [2, 3]})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": null, "d": {"e": null, "f": 1}}}), json!({"a": {"d": {"f": 1}}})),
            (json!({"a": 1}), json!({"a": {"b": 2}}), json!({"a": {"b": 2}})),
            // The RFC leaves lists as they are.
            (json!({"a": [1]}), json!({"a": [{"b": null, "c": [{"d": null}]}, null]}), json!({"a": [{"c": [{}]}, null]})),
        ];
        for (mut target, patch, want) in cases {
            merge_patch(&mut target, &patch).unwrap();
            assert_eq!(target, want);
        }
        assert_eq!(merge_patch(&mut json!({}), &json!([])).unwrap_err().code(), 400);
    }

    #[test]
    fn json_patch_refusals() {
        let original = json!({"a": 1});
        let cases = [
            (json!({"op": "add"}), 400),
            (json!(["add"]), 400),
            (json!([{"op": "jump", "path": "/a"}]), 422),
            (json!([{"op": "add", "value": 1}]), 422),
            (json!([{"op": "add", "path": "", "value": 1}]), 422),
            (json!([{"op": "add", "path": "/a/b", "value": 1}]), 422),
            (json!([{"op": "replace", "path": "/b/c", "value": 1}]), 422),
            (json!([{"op": "move", "path": "/b", "from": "/c"}]), 422),
            (json!([{"op": "test", "path": "/a", "value": 2}]), 422),
            (json!([{"op": "add", "path": "/b", "value": 2}, {"op": "remove", "path": "/nope"}]), 422),
            (json!([{"op": "test", "path": "/b", "value": 2}]), 422),
            (json!([{"op": "test", "path": "/b/c", "value": null}]), 422),
            (json!([{"op": "test", "path": "/a/b", "value": null}]), 422),
            (Value::Array(vec![json!({"op": "test", "path": "/a", "value": 1}); MAX_JSON_PATCH_OPERATIONS + 1]), 413),
        ];
        for (patch, code) in cases {
            let mut target = original.clone();
            assert_eq!(json_patch(&mut target, &patch).unwrap_err().code(), code);
            assert_eq!(target, original);
        }
        let mut target = original;
        json_patch(&mut target, &json!([{"op": "add", "path": "/l", "value": []}, {"op": "add", "path": "/l/-", "value": "x"}])).unwrap();
        assert_eq!(target, json!({"a": 1, "l": ["x"]}));
    }

    #[test]
    fn operations_are_as_upstreams_library_has_them() {
        let cases = [
            ("a member that is not there is replaced", json!({"op": "replace", "path": "/b", "value": 2}), json!({"a": [1, 2, 3], "b": 2})),
            ("the last element", json!({"op": "remove", "path": "/a/-1"}), json!({"a": [1, 2]})),
            ("behind the last element", json!({"op": "add", "path": "/a/-1", "value": 4}), json!({"a": [1, 2, 3, 4]})),
            ("the first element goes to the end", json!({"op": "move", "from": "/a/0", "path": "/a/-"}), json!({"a": [2, 3, 1]})),
            ("no value is null", json!({"op": "add", "path": "/b"}), json!({"a": [1, 2, 3], "b": null})),
            ("a copy of nothing is null", json!({"op": "copy", "from": "/c", "path": "/b"}), json!({"a": [1, 2, 3], "b": null})),
            (
                "names may have slashes and tildes",
                json!({"op": "add", "path": "/x~1y~01", "value": 1}),
                json!({"a": [1, 2, 3], "x/y~1": 1}),
            ),
        ];
        for (what, operation, want) in cases {
            let mut target = json!({"a": [1, 2, 3]});
            json_patch(&mut target, &json!([operation])).unwrap();
            assert_eq!(target, want, "{what}");
        }
        for path in ["/a/3", "/a/-4", "/a/-", "/a/x"] {
            let patch = json!([{"op": "replace", "path": path, "value": 0}]);
            assert_eq!(json_patch(&mut json!({"a": [1, 2, 3]}), &patch).unwrap_err().code(), 422, "{path}");
        }
    }

    #[test]
    fn what_is_not_there_tests_as_null() {
        let mut target = json!({"metadata": {}});
        let first = json!([{"op": "test", "path": "/metadata/finalizers", "value": null}, {"op": "add", "path": "/metadata/finalizers", "value": ["f"]}]);
        json_patch(&mut target, &first).unwrap();
        assert_eq!(target, json!({"metadata": {"finalizers": ["f"]}}));
        assert!(rejected_with(&mut target, &first).contains("operation '/0'"));
        let second = json!([{"op": "test", "path": "/metadata", "value": {"finalizers": ["f"]}}, {"op": "test", "path": "/metadata/finalizers/0", "value": "g"}]);
        assert!(rejected_with(&mut target, &second).contains("operation '/1'"));
    }

    #[test]
    fn a_patch_cannot_blow_an_object_up() {
        let copy = json!({"op": "copy", "from": "/a", "path": "/a/-"});
        let mut target = json!({"a": ["x"]});
        assert!(rejected_with(&mut target, &Value::Array(vec![copy.clone(); 64])).contains("copies"));
        json_patch(&mut target, &Value::Array(vec![copy; 4])).unwrap();

        // Each pair of operations puts all that there is one level deeper, by short paths.
        let wrap = [
            json!({"op": "add", "path": "/b", "value": {}}),
            json!({"op": "move", "from": "/a", "path": "/b/a"}),
            json!({"op": "move", "from": "/b", "path": "/a"}),
        ];
        let wrapped = |times: usize| Value::Array(wrap.iter().cycle().take(wrap.len() * times).cloned().collect());
        json_patch(&mut json!({"a": {}}), &wrapped(100)).unwrap();
        assert!(rejected_with(&mut json!({"a": {}}), &wrapped(3000)).contains("deeper"));
        let whole = json!([{"op": "replace", "path": "", "value": {"a": 1}}]);
        json_patch(&mut target, &whole).unwrap();
        assert_eq!(target, json!({"a": 1}));
    }

    fn rejected_with(target: &mut Value, patch: &Value) -> String {
        json_patch(target, patch).unwrap_err().details().unwrap().causes[0].message.clone()
    }

    pub(crate) fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a-c]{0,2}".prop_map(Value::from)
        ];
        leaf.prop_recursive(4, 32, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec(("[a-c]", inner), 0..4).prop_map(|kv| Value::Object(kv.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn a_merge_patch_changes_nothing_the_second_time(mut target in any_json(), patch in any_json()) {
            if merge_patch(&mut target, &patch).is_ok() {
                let once = target.clone();
                merge_patch(&mut target, &patch).unwrap();
                prop_assert_eq!(target, once);
            }
        }

        #[test]
        fn json_patch_never_panics_and_is_all_or_nothing(mut target in any_json(), patch in any_json(), path in "(/[a-c0-9-]){0,3}", op in "add|remove|replace|test") {
            let before = target.clone();
            let patch = json!([{"op": op, "path": path, "value": patch}, {"op": "test", "path": "/never", "value": 1}]);
            prop_assert!(json_patch(&mut target, &patch).is_err());
            prop_assert_eq!(target, before);
        }
    }
}
