//! JSON patch (RFC 6902) and JSON merge patch (RFC 7396), which need no schema.

use std::fmt;

use serde_json::{Map, Value};
use tricorn_meta::json::{MAX_DEPTH, exceeds_depth};
use tricorn_meta::{Reason, Status};

/// The maximum number of operations in one JSON patch. A longer one is rejected with 413.
pub const MAX_JSON_PATCH_OPERATIONS: usize = 10_000;

/// The total size that the `copy` operations of one patch can add. Each copy could double the object.
const MAX_COPIED_BYTES: usize = 3 << 20;

/// The number of values that one patch can move or shift within lists and objects. Each operation could shift all of them.
const MAX_MOVED_VALUES: usize = 1 << 26;

/// How much of the limits a patch has used so far.
#[derive(Default)]
struct Usage {
    copied_bytes: usize,
    moved_values: usize,
}

/// Why a JSON patch does not apply. `Display` gives the text of upstream's library for the common causes.
#[derive(Debug, PartialEq, Eq)]
pub struct JsonPatchError {
    /// The index of the operation.
    number: usize,
    operation: String,
    cause: Cause,
}

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// The parent of this path does not exist.
    NoParent(String),
    /// The parent exists, but nothing is at this path.
    NoValue(String),
    /// A `test` found another value at this path.
    Differs(String),
    Other(String),
}

impl JsonPatchError {
    /// Whether a `test` operation found another value.
    pub fn is_failed_test(&self) -> bool {
        matches!(self.cause, Cause::Differs(_))
    }

    /// The operation's index and what went wrong.
    fn detail(&self) -> String {
        let why = match &self.cause {
            Cause::NoParent(path) | Cause::NoValue(path) => format!("path {path:?} does not exist"),
            Cause::Differs(path) => format!("test failed: the value at {path:?} differs"),
            Cause::Other(why) => why.clone(),
        };
        format!("operation '/{}' failed: {why}", self.number)
    }
}

impl fmt::Display for JsonPatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.operation.as_str(), &self.cause) {
            (op @ ("add" | "remove"), Cause::NoParent(path)) => {
                write!(f, "{op} operation does not apply: doc is missing path: \"{path}\": missing value")
            }
            ("replace", Cause::NoParent(path)) => write!(f, "replace operation does not apply: doc is missing path: {path}: missing value"),
            ("test", Cause::NoParent(path)) => write!(f, "test operation does not apply: is missing path: {path}: missing value"),
            ("remove", Cause::NoValue(path)) => {
                let key = unescape(path.rsplit('/').next().unwrap_or_default());
                write!(f, "error in remove for path: '{path}': Unable to remove nonexistent key: {key}: missing value")
            }
            (_, Cause::Differs(path)) => write!(f, "testing value {path} failed: test failed"),
            _ => f.write_str(&self.detail()),
        }
    }
}

/// Applies a JSON patch (RFC 6902). On error, `target` is unchanged.
///
/// Where upstream's library deviates from the RFC, this follows the library, because clients rely on it: a missing member can be replaced
/// and tests as null (kube-rs adds the first finalizer that way), a missing `value` is null, and negative indexes count from the end.
///
/// A patch that is not a list of operations is a 400. One that does not apply (a failed test, a missing path) is a 422.
pub fn json_patch(target: &mut Value, patch: &Value) -> Result<(), Status> {
    let operations = patch
        .as_array()
        .filter(|operations| operations.iter().all(Value::is_object))
        .ok_or_else(|| Status::bad_request("error decoding patch: a JSON patch must be an array of operations"))?;
    if operations.len() > MAX_JSON_PATCH_OPERATIONS {
        let message = format!("The allowed maximum operations in a JSON patch is {MAX_JSON_PATCH_OPERATIONS}, got {}", operations.len());
        return Err(Status::too_large(message));
    }
    *target = json_patched(target, operations).map_err(|error| rejected(&error.detail()))?;
    Ok(())
}

/// Returns `object` with the operations of a JSON patch applied, as [`json_patch`] does. The caller bounds their number.
pub fn json_patched(object: &Value, operations: &[Value]) -> Result<Value, JsonPatchError> {
    let (mut changed, mut usage) = (object.clone(), Usage::default());
    for (number, operation) in operations.iter().enumerate() {
        let failed = |cause| JsonPatchError { number, operation: operation["op"].as_str().unwrap_or_default().to_owned(), cause };
        apply_operation(&mut changed, operation, &mut usage).map_err(failed)?;
    }
    Ok(changed)
}

/// The error for a well-formed patch that does not apply. Clients match on the message, so the detail goes in a cause.
fn rejected(why: &str) -> Status {
    let cause = tricorn_meta::StatusCause { reason: "UnexpectedServerResponse".into(), message: why.into(), field: String::new() };
    let details = tricorn_meta::StatusDetails { causes: vec![cause], ..Default::default() };
    Status::custom(422, Reason::Invalid, "the server rejected our request due to an error in our request", Some(details))
}

fn apply_operation(document: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), Cause> {
    if usage.moved_values > MAX_MOVED_VALUES {
        return Err(Cause::Other(format!("a patch may not move more than {MAX_MOVED_VALUES} values")));
    }
    let text = |key: &str| operation.get(key).and_then(Value::as_str).ok_or_else(|| Cause::Other(format!("missing field {key:?}")));
    let value = || operation.get("value").cloned().unwrap_or_default();
    let path = text("path")?;
    match text("op")? {
        "add" => add(document, path, value(), usage),
        "remove" => remove(document, path, usage).map(drop),
        "replace" => replace(document, path, value()),
        "move" => {
            let moved = remove(document, text("from")?, usage)?;
            usage.moved_values += values_in(&moved);
            add(document, path, moved, usage)
        }
        "copy" => {
            let value = find(document, text("from")?)?.clone();
            usage.copied_bytes += value.to_string().len();
            if usage.copied_bytes > MAX_COPIED_BYTES {
                return Err(Cause::Other(format!("the copies in a patch may not exceed {MAX_COPIED_BYTES} bytes in total")));
            }
            add(document, path, value, usage)
        }
        "test" if *find(document, path)? == value() => Ok(()),
        "test" => Err(Cause::Differs(path.to_owned())),
        other => Err(Cause::Other(format!("unknown operation {other:?}"))),
    }
}

fn values_in(value: &Value) -> usize {
    1 + match value {
        Value::Object(object) => object.values().map(values_in).sum(),
        Value::Array(list) => list.iter().map(values_in).sum(),
        _ => 0,
    }
}

fn path_not_found(path: &str) -> Cause {
    Cause::NoValue(path.to_owned())
}

fn unescape(path_element: &str) -> String {
    path_element.replace("~1", "/").replace("~0", "~")
}

/// Returns the parent of the value at a JSON pointer, and the unescaped last segment.
fn resolve_parent<'v>(document: &'v mut Value, path: &str) -> Result<(&'v mut Value, String), Cause> {
    let no_parent = || Cause::NoParent(path.to_owned());
    let (parent_path, name) = path.rsplit_once('/').ok_or_else(no_parent)?;
    let mut parent = document;
    for path_element in parent_path.split('/').skip(1) {
        parent = member(parent, &unescape(path_element)).ok_or_else(no_parent)?;
    }
    Ok((parent, unescape(name)))
}

fn member<'v>(parent: &'v mut Value, name: &str) -> Option<&'v mut Value> {
    match parent {
        Value::Object(object) => object.get_mut(name),
        Value::Array(list) => {
            let at = index(name, list.len())?;
            list.get_mut(at)
        }
        _ => None,
    }
}

/// Parses an index into a list of this length. Negative indexes count from the end.
fn index(name: &str, length: usize) -> Option<usize> {
    let at: isize = name.parse().ok()?;
    let at = if at < 0 { length.checked_add_signed(at)? } else { at.unsigned_abs() };
    (at < length).then_some(at)
}

/// The value at a path; null for a missing object member.
fn find<'v>(document: &'v mut Value, path: &str) -> Result<&'v Value, Cause> {
    if path.is_empty() {
        return Ok(document);
    }
    let (parent, name) = resolve_parent(document, path)?;
    match parent {
        Value::Object(object) => Ok(object.get(&name).unwrap_or(&Value::Null)),
        other => member(other, &name).map(|found| &*found).ok_or_else(|| path_not_found(path)),
    }
}

/// Rejects a value that would nest too deeply at `path`. Otherwise a series of operations could build an object that overflows the stack.
fn check_depth(path: &str, value: &Value) -> Result<(), Cause> {
    let left = MAX_DEPTH.saturating_sub(path.matches('/').count());
    if exceeds_depth(value, left) { Err(Cause::Other(format!("{path:?} would nest deeper than {MAX_DEPTH} levels"))) } else { Ok(()) }
}

fn add(document: &mut Value, path: &str, value: Value, usage: &mut Usage) -> Result<(), Cause> {
    check_depth(path, &value)?;
    let (parent, name) = resolve_parent(document, path)?;
    match parent {
        Value::Object(object) => {
            object.insert(name, value);
        }
        Value::Array(list) if name == "-" => list.push(value),
        Value::Array(list) => {
            let at = index(&name, list.len() + 1).ok_or_else(|| path_not_found(path))?;
            usage.moved_values += list.len() - at;
            list.insert(at, value);
        }
        _ => return Err(path_not_found(path)),
    }
    Ok(())
}

fn replace(document: &mut Value, path: &str, value: Value) -> Result<(), Cause> {
    check_depth(path, &value)?;
    if path.is_empty() {
        *document = value;
        return Ok(());
    }
    let (parent, name) = resolve_parent(document, path)?;
    if let Value::Object(object) = parent {
        object.insert(name, value);
    } else {
        *member(parent, &name).ok_or_else(|| path_not_found(path))? = value;
    }
    Ok(())
}

fn remove(document: &mut Value, path: &str, usage: &mut Usage) -> Result<Value, Cause> {
    let (parent, name) = resolve_parent(document, path)?;
    let changed = match parent {
        Value::Object(object) => object.shift_remove(&name).inspect(|_| usage.moved_values += object.len()),
        Value::Array(list) => index(&name, list.len()).inspect(|at| usage.moved_values += list.len() - at).map(|at| list.remove(at)),
        _ => None,
    };
    changed.ok_or_else(|| path_not_found(path))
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
            Value::Object(children) => merge_object(object.entry(name.as_str()).or_insert(Value::Null), children),
            other => {
                object.insert(name.clone(), without_nulls(other));
            }
        }
    }
    remove_nulled(object, patch);
}

/// Removes the fields that the patch set to null, in one pass, because each single removal would shift all later fields.
pub(crate) fn remove_nulled(object: &mut Map<String, Value>, patch: &Map<String, Value>) {
    object.retain(|name, value| !value.is_null() || !patch.contains_key(name));
}

/// Copies `value` without null object members. Like upstream's library, this also applies to objects inside lists. Null list items stay.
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
    fn json_patch_errors() {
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
    fn operations_match_the_upstream_library() {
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
    fn missing_member_tests_as_null() {
        let mut target = json!({"metadata": {}});
        let first = json!([{"op": "test", "path": "/metadata/finalizers", "value": null}, {"op": "add", "path": "/metadata/finalizers", "value": ["f"]}]);
        json_patch(&mut target, &first).unwrap();
        assert_eq!(target, json!({"metadata": {"finalizers": ["f"]}}));
        assert!(rejected_with(&mut target, &first).contains("operation '/0'"));
        let second = json!([{"op": "test", "path": "/metadata", "value": {"finalizers": ["f"]}}, {"op": "test", "path": "/metadata/finalizers/0", "value": "g"}]);
        assert!(rejected_with(&mut target, &second).contains("operation '/1'"));
    }

    #[test]
    fn patch_size_and_depth_are_limited() {
        let copy = json!({"op": "copy", "from": "/a", "path": "/a/-"});
        let mut target = json!({"a": ["x"]});
        assert!(rejected_with(&mut target, &Value::Array(vec![copy.clone(); 64])).contains("copies"));
        json_patch(&mut target, &Value::Array(vec![copy; 4])).unwrap();

        // Each round of operations nests the whole object one level deeper, using only short paths.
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
        fn merge_patch_is_idempotent(mut target in any_json(), patch in any_json()) {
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
