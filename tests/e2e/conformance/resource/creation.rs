//! Create.

use serde_json::json;

use super::ResourceTest;
use crate::conformance::case::contains;

pub async fn run(test: &ResourceTest<'_>) {
    let (api, case) = (test.api, test.case);
    let (all, one, object) = (test.all(), test.one(1), test.object(1));
    case.rejected("a missing object", &api.get(&one).await, 404, "NotFound", "not found");

    let tried = api.post(&format!("{all}?dryRun=All"), &object).await;
    case.code("a dry run", &tried, 201);
    case.code("after a dry run nothing is there", &api.get(&one).await, 404);
    case.code("an invalid dryRun value", &api.post(&format!("{all}?dryRun=Some"), &object).await, 422);

    validation(test).await;

    let created = test.create(1).await;
    case.equal("its kind", created.text("/kind"), &test.kind.kind);
    case.equal("its version", created.text("/apiVersion"), &test.kind.api_version());
    for field in ["uid", "creationTimestamp", "resourceVersion"] {
        case.check(&format!("metadata.{field} is set"), !created.text(&format!("/metadata/{field}")).is_empty(), &created.body["metadata"]);
    }
    let expected = json!({"metadata": {"name": test.name(1), "labels": object["metadata"]["labels"]}});
    case.check("metadata is kept", contains(&created.body, &expected), &created.body["metadata"]);
    let manager = created.body["metadata"]["managedFields"][0].clone();
    case.check("its fields have an owner", manager["operation"] == "Update" && manager["fieldsType"] == "FieldsV1", &manager);

    let read = api.get(&one).await;
    case.code("it is read back", &read, 200);
    case.equal("the read returns the created object", read.text("/metadata/uid"), created.text("/metadata/uid"));
    case.code("it is read from the cache", &api.get(&format!("{one}?resourceVersion=0")).await, 200);

    case.rejected("a second create", &api.post(&all, &object).await, 409, "AlreadyExists", "already exists");
    let mut versioned = test.object(2);
    versioned["metadata"]["resourceVersion"] = json!("1");
    case.rejected("one with a resourceVersion", &api.post(&all, &versioned).await, 400, "BadRequest", "resourceVersion");

    if test.sample.allows_any_name() {
        let mut nameless = test.object(2);
        nameless["metadata"] = json!({"generateName": "walk-made-", "labels": {"made": "by-the-server"}});
        let created = api.post(&all, &nameless).await;
        case.code("one without a name", &created, 201);
        let name = created.text("/metadata/name").to_owned();
        case.check("a name is generated", name.starts_with("walk-made-") && name.len() == "walk-made-".len() + 5, &name);
        case.code("it is there under that name", &api.get(&format!("{all}/{name}")).await, 200);
        api.delete(&format!("{all}/{name}")).await;
    }
}

/// Field validation modes, and objects of the wrong type or namespace.
async fn validation(test: &ResourceTest<'_>) {
    let (api, case, all) = (test.api, test.case, test.all());
    let mut unknown = test.object(1);
    unknown["unheardOf"] = json!(true);
    let path = |how: &str| format!("{all}?dryRun=All&fieldValidation={how}");
    let strict = api.post(&path("Strict"), &unknown).await;
    case.rejected("an unknown field, strictly", &strict, 400, "BadRequest", "unknown field \"unheardOf\"");
    let warned = api.post(&path("Warn"), &unknown).await;
    case.code("an unknown field, with a warning", &warned, 201);
    case.check(
        "there is a warning",
        warned.warnings().iter().any(|text| text.contains("unknown field") && text.starts_with("299 - ")),
        warned.warnings(),
    );
    let ignored = api.post(&path("Ignore"), &unknown).await;
    case.code("an unknown field, ignored", &ignored, 201);
    case.check("there is no warning of it", !ignored.warnings().iter().any(|text| text.contains("unknown field")), ignored.warnings());
    case.check("it is not kept", ignored.body.get("unheardOf").is_none(), &ignored.body);
    case.code("an invalid fieldValidation value", &api.post(&path("Sometimes"), &unknown).await, 422);

    let mut other = test.object(1);
    other["kind"] = json!("Another");
    case.code("an object of another kind", &api.post(&all, &other).await, if test.kind.is_custom() { 422 } else { 400 });
    let mut other = test.object(1);
    other["apiVersion"] = json!("another.example.com/v1");
    case.code("an object of another group", &api.post(&all, &other).await, 400);
    if test.kind.namespaced {
        let mut other = test.object(1);
        other["metadata"]["namespace"] = json!("another");
        case.code("an object of another namespace", &api.post(&all, &other).await, 400);
        let nowhere = test.kind.collection("walk-nowhere");
        let mut object = test.object(1);
        object["metadata"]["namespace"] = json!("walk-nowhere");
        for field in ["involvedObject", "regarding"] {
            if object.get(field).is_some() {
                object[field]["namespace"] = json!("walk-nowhere");
            }
        }
        case.rejected("an object in a missing namespace", &api.post(&nowhere, &object).await, 404, "NotFound", "walk-nowhere");
    }
    case.code("invalid JSON", &api.send("POST", &all, &[("content-type", "application/json")], b"{".to_vec()).await, 400);
    case.code("an unsupported content type", &api.send("POST", &all, &[("content-type", "text/html")], b"{}".to_vec()).await, 415);
}
