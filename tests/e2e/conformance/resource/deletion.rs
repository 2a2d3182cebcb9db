//! Delete and deletecollection.

use serde_json::json;

use super::ResourceTest;

pub async fn run(test: &ResourceTest<'_>) {
    let (api, case, one) = (test.api, test.case, test.one(1));
    let object = api.get(&one).await;
    let wrong = json!({"preconditions": {"uid": "11111111-2222-3333-4444-555555555555"}});
    case.rejected("a deletion of another object of that name", &api.delete_with(&one, &wrong).await, 409, "Conflict", "UID");
    let wrong = json!({"preconditions": {"resourceVersion": "1"}});
    case.rejected("a deletion of an older version", &api.delete_with(&one, &wrong).await, 409, "Conflict", "ResourceVersion");
    case.code("a deletion in a dry run", &api.delete(&format!("{one}?dryRun=All")).await, 200);
    case.code("after it the object is there", &api.get(&one).await, 200);
    case.code("a deletion of a missing object", &api.delete(&format!("{}/nothing", test.all())).await, 404);
    let uid = object.text("/metadata/uid");
    let deleted = api.delete_with(&one, &json!({"preconditions": {"uid": uid}})).await;
    case.code("a deletion", &deleted, 200);
    case.check(
        "the response is a Status or the object",
        deleted.text("/status") == "Success" || deleted.text("/metadata/uid") == uid,
        &deleted.body,
    );
    test.gone(1).await;

    if !test.kind.has("deletecollection") {
        test.remove(2).await;
        return test.remove(3).await;
    }
    let none = api.delete(&format!("{}?labelSelector=walk%3Dnobody", test.all())).await;
    case.code("a collection delete that matches nothing", &none, 200);
    let dry = api.delete(&format!("{}?labelSelector=walk%3Dconformance&dryRun=All", test.all())).await;
    case.code("a dry run of a collection delete", &dry, 200);
    case.code("after it they are there", &api.get(&test.one(2)).await, 200);
    let some = api.delete(&format!("{}?labelSelector=walk%3Dconformance,number%3D2", test.all())).await;
    case.code("a collection delete", &some, 200);
    case.check(
        "the response is the list or a Status",
        some.text("/kind").ends_with("List") || some.text("/status") == "Success",
        &some.body,
    );
    test.gone(2).await;
    case.code("the others are still there", &api.get(&test.one(3)).await, 200);
    api.delete(&format!("{}?labelSelector=walk%3Dconformance", test.all())).await;
    test.gone(3).await;
}
