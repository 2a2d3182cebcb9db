//! JSON, merge, strategic merge and apply patches.

use serde_json::{Value, json};

use super::ResourceTest;
use crate::conformance::api::{APPLY, JSON_PATCH, MERGE, STRATEGIC};
use crate::conformance::case::{contains, managed};

pub async fn run(test: &ResourceTest<'_>) {
    let (api, case, one) = (test.api, test.case, test.one(1));
    let patch = json!([{"op": "add", "path": "/metadata/annotations", "value": {"json": "yes"}}]);
    patched(test, JSON_PATCH, &patch, &json!({"json": "yes"})).await;
    let untrue = json!([{"op": "test", "path": "/metadata/annotations/json", "value": "no"}]);
    case.code("a JSON patch whose test fails", &api.patch(&one, JSON_PATCH, &untrue).await, 422);
    patched(test, MERGE, &annotations(json!({"json": null, "merge": "yes"})), &json!({"merge": "yes"})).await;
    if test.kind.is_custom() {
        let rejected = api.patch(&one, STRATEGIC, &annotations(json!({"a": "b"}))).await;
        case.code("a strategic merge of a custom kind", &rejected, 415);
    } else {
        patched(test, STRATEGIC, &annotations(json!({"strategic": "yes"})), &json!({"merge": "yes", "strategic": "yes"})).await;
        let removal = json!({"metadata": {"annotations": {"strategic": "yes", "$patch": "replace"}}});
        patched(test, STRATEGIC, &removal, &json!({"strategic": "yes"})).await;
    }
    case.code("an unknown patch type", &api.patch(&one, "application/json", &json!({})).await, 415);
    case.code("a patch of a missing object", &api.patch(&format!("{}/nothing", test.all()), MERGE, &json!({})).await, 404);
    let tried = api.patch(&format!("{one}?dryRun=All"), MERGE, &annotations(json!({"tried": "yes"}))).await;
    case.check("a dry run of a patch returns the result", tried.body["metadata"]["annotations"]["tried"] == "yes", &tried.body);
    case.check("a dry run changes nothing", api.get(&one).await.body["metadata"]["annotations"].get("tried").is_none(), ());
    let unknown = api.patch(&format!("{one}?fieldValidation=Strict"), MERGE, &json!({"unheardOf": 1})).await;
    case.rejected("an unknown field in a patch, strictly", &unknown, 422, "Invalid", "unknown field \"unheardOf\"");
    if let Some(change) = &test.sample.change {
        let changed = api.patch(&one, MERGE, change).await;
        let mut expected = change.clone();
        drop_nulls(&mut expected);
        if case.code("a change of the spec", &changed, 200) {
            case.check("the change is applied", contains(&changed.body, &expected), &changed.body);
        }
    }
    applied(test).await;
}

fn annotations(values: Value) -> Value {
    json!({"metadata": {"annotations": values}})
}

async fn patched(test: &ResourceTest<'_>, media: &str, patch: &Value, expected: &Value) {
    let response = test.api.patch(&test.one(1), media, patch).await;
    if test.case.code(media, &response, 200) {
        let mut annotations = response.body["metadata"]["annotations"].clone();
        // Controllers have annotations of their own, and so have DaemonSets.
        if let Some(all) = annotations.as_object_mut() {
            all.retain(|key, _| !key.contains('/') && !key.starts_with("deprecated."));
        }
        test.case.equal(&format!("annotations after {media}"), &annotations, expected);
    }
}

/// In a merge patch, null removes a field.
fn drop_nulls(value: &mut Value) {
    if let Some(object) = value.as_object_mut() {
        object.retain(|_, field| !field.is_null());
        object.values_mut().for_each(drop_nulls);
    }
}

/// Server-side apply: creation, ownership, conflicts.
async fn applied(test: &ResourceTest<'_>) {
    let (api, case, one) = (test.api, test.case, test.one(4));
    let configuration = |value: &str| {
        let mut object = test.object(4);
        object["metadata"]["annotations"] = json!({"applied": value});
        object
    };
    case.code("an apply without a field manager", &api.patch(&one, APPLY, &configuration("a")).await, 422);
    let first = api.patch(&format!("{one}?fieldManager=first"), APPLY, &configuration("a")).await;
    if !case.code("an apply of a missing object", &first, 201) {
        return;
    }
    let entry = managed(&first.body, "first", "Apply", "");
    let owns = entry.is_some_and(|entry| entry["fieldsV1"]["f:metadata"]["f:annotations"].get("f:applied").is_some());
    case.check("the applier owns its fields", owns, &first.body["metadata"]["managedFields"]);
    case.check("the entry has its version", entry.is_some_and(|entry| entry["apiVersion"] == test.kind.api_version()), entry);

    let again = api.patch(&format!("{one}?fieldManager=first"), APPLY, &configuration("a")).await;
    case.code("the same apply again", &again, 200);

    let bare = |value: &str| {
        let name = test.name(4);
        json!({"apiVersion": test.kind.api_version(), "kind": test.kind.kind, "metadata": {"name": name, "annotations": {"applied": value}}})
    };
    let second = format!("{one}?fieldManager=second");
    let contested = api.patch(&second, APPLY, &bare("b")).await;
    case.rejected("an apply of another manager's field", &contested, 409, "Conflict", "conflict with \"first\"");
    let cause = &contested.body["details"]["causes"][0];
    case.equal(
        "the cause of the conflict",
        (&cause["reason"], &cause["field"]),
        (&json!("FieldManagerConflict"), &json!(".metadata.annotations.applied")),
    );
    let shared = api.patch(&second, APPLY, &bare("a")).await;
    case.code("an apply of the same value", &shared, 200);
    let forced = api.patch(&format!("{second}&force=true"), APPLY, &bare("b")).await;
    case.code("a forced apply", &forced, 200);
    case.equal("what it sets", &forced.body["metadata"]["annotations"]["applied"], &json!("b"));
    let left =
        managed(&forced.body, "first", "Apply", "").is_some_and(|entry| entry["fieldsV1"]["f:metadata"].get("f:annotations").is_some());
    case.check("the field has a new owner", !left, &forced.body["metadata"]["managedFields"]);
    let nothing = json!({"apiVersion": test.kind.api_version(), "kind": test.kind.kind, "metadata": {"name": test.name(4)}});
    let given_up = api.patch(&second, APPLY, &nothing).await;
    case.check(
        "what is no longer applied is gone",
        given_up.code == 200 && given_up.body["metadata"]["annotations"].get("applied").is_none(),
        &given_up.body,
    );
    test.remove(4).await;
}
