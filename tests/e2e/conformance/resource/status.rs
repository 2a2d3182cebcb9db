//! The status subresource, and its separation from the spec.

use serde_json::{Value, json};

use super::ResourceTest;
use crate::conformance::api::{APPLY, MERGE, Response};
use crate::conformance::case::{contains, managed};

/// Retries, because controllers may write between two of our requests.
const ATTEMPTS: usize = 8;

pub async fn run(test: &ResourceTest<'_>) {
    test.case.equal("discovery lists a status", test.kind.subresource("status").is_some(), test.sample.status.is_some());
    let Some((below, status)) = test.kind.subresource("status").zip(test.sample.status.as_ref()) else { return };
    let (api, case, one) = (test.api, test.case, test.one(1));
    let path = format!("{one}/status");
    case.equal("the verbs of the status", below.verbs.join(","), "get,patch,update".to_owned());

    let read = api.get(&path).await;
    case.code("the status is read", &read, 200);
    case.equal("and is the whole object", (read.text("/kind"), read.text("/metadata/name")), (&*test.kind.kind, &*test.name(1)));

    let (before, patched) = patched(test, &path, status).await;
    if case.code("a patch of the status", &patched, 200) {
        case.check("the status is applied", contains(&patched.body, status), &patched.body["status"]);
        case.equal("the spec is unchanged", spec_of(&patched.body), spec_of(&before));
        case.check(
            "the status has its owner",
            managed(&patched.body, "of-status", "Update", "status").is_some(),
            &patched.body["metadata"]["managedFields"],
        );
    }
    let updated = updated(test, &path, status).await;
    if case.code("an update of the status", &updated, 200) {
        case.check("the status is applied", contains(&updated.body, status), &updated.body["status"]);
    }
    let mut stale = api.get(&path).await.body;
    stale["metadata"]["resourceVersion"] = json!("1");
    case.rejected("an update of the status of an older version", &api.put(&path, &stale).await, 409, "Conflict", "modified");
    untouched(test, status).await;

    let mut configuration = status.clone();
    for (field, value) in
        [("apiVersion", json!(test.kind.api_version())), ("kind", json!(test.kind.kind)), ("metadata", json!({"name": test.name(1)}))]
    {
        configuration[field] = value;
    }
    let applied = api.patch(&format!("{path}?fieldManager=applier&force=true"), APPLY, &configuration).await;
    if case.code("an apply of the status", &applied, 200) {
        case.check(
            "it has its owner",
            managed(&applied.body, "applier", "Apply", "status").is_some(),
            &applied.body["metadata"]["managedFields"],
        );
    }
    case.code("the status of a missing object", &api.get(&format!("{}/nothing/status", test.all())).await, 404);
}

/// Patches the status together with a spec change. Returns the previous object and the response.
async fn patched(test: &ResourceTest<'_>, path: &str, status: &Value) -> (Value, Response) {
    let mut last = None;
    for _ in 0..ATTEMPTS {
        let before = test.api.get(&test.one(1)).await.body;
        let mut both = status.clone();
        merge(&mut both, &another_spec(test, &before));
        let patched = test.api.patch(&format!("{path}?fieldManager=of-status"), MERGE, &both).await;
        let unchanged = patched.code != 200 || spec_of(&patched.body) == spec_of(&before);
        last = Some((before, patched));
        if unchanged {
            break;
        }
    }
    last.unwrap()
}

/// A spec change that a status write must ignore.
fn another_spec(test: &ResourceTest<'_>, before: &Value) -> Value {
    let mut change = test.sample.change.clone().unwrap_or_else(|| json!({}));
    // The sample's change is already applied, so increment its numbers.
    if let (Some(spec), Some(now)) = (change["spec"].as_object_mut(), before["spec"].as_object()) {
        spec.retain(|key, value| {
            let number = value.as_i64().filter(|_| now.get(key) == Some(value));
            if let Some(number) = number {
                *value = json!(number + 1);
            }
            number.is_some()
        });
    }
    change.as_object_mut().unwrap().retain(|key, _| key == "spec");
    change
}

/// The object without metadata and status.
fn spec_of(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| !matches!(key.as_str(), "metadata" | "status"));
    }
    object
}

async fn updated(test: &ResourceTest<'_>, path: &str, status: &Value) -> Response {
    let mut response = None;
    for _ in 0..ATTEMPTS {
        let mut object = test.api.get(path).await.body;
        merge(&mut object, status);
        let updated = test.api.put(path, &object).await;
        if updated.code != 409 {
            return updated;
        }
        response = Some(updated);
    }
    response.unwrap()
}

/// A write of the object leaves the status alone.
async fn untouched(test: &ResourceTest<'_>, status: &Value) {
    let (api, one) = (test.api, test.one(1));
    let mut mismatch = None;
    for _ in 0..ATTEMPTS {
        let before = api.get(&one).await;
        let mut object = before.body.clone();
        object["status"] = json!({});
        object["metadata"]["annotations"]["status"] = json!(before.version());
        let updated = api.put(&one, &object).await;
        let same = updated.code == 200 && updated.body["status"] == before.body["status"];
        mismatch = (!same).then_some((updated.body["status"].clone(), before.body["status"].clone(), status));
        if same {
            break;
        }
    }
    test.case.check("a write of the object leaves the status as it was", mismatch.is_none(), mismatch);
}

fn merge(into: &mut Value, patch: &Value) {
    match (into.as_object_mut(), patch.as_object()) {
        (Some(object), Some(patch)) => {
            for (key, value) in patch {
                merge(object.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        _ => *into = patch.clone(),
    }
}
