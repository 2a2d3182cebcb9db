//! Resources without the full set of verbs: reviews, bindings and read-only lists.

use super::ResourceTest;

pub async fn run(test: &ResourceTest<'_>) {
    let (api, case, kind) = (test.api, test.case, test.kind);
    if kind.has("list") {
        let response = api.get(&test.all()).await;
        case.code("it is listed", &response, 200);
        case.equal("its list's kind", response.text("/kind"), &format!("{}List", kind.kind));
    }
    if kind.has("get") {
        case.rejected("a missing object", &api.get(&test.one(1)).await, 404, "NotFound", "not found");
    }
    if kind.has("create") {
        for (plural, object) in &test.sample.needs {
            let response = api.post(&format!("/api/v1/namespaces/{}/{plural}", test.namespace), object).await;
            case.code("a prerequisite is created", &response, 201);
        }
        let mut object = test.object(1);
        if kind.kind.ends_with("AccessReview") {
            case.rejected("one with a name", &api.post(&test.all(), &object).await, 422, "Invalid", "must be empty");
            object["metadata"].take();
        }
        let response = api.post(&test.all(), &object).await;
        if case.code("it is posted", &response, 201) {
            let is_answer = response.text("/kind") == kind.kind || response.text("/kind") == "Status";
            case.check("the response has its kind", is_answer, &response.body);
            if kind.kind == "Binding" {
                let pod = api.get(&format!("/api/v1/namespaces/{}/pods/{}", test.namespace, test.name(1))).await;
                let node = test.object(1)["target"]["name"].clone();
                case.equal("the node that its pod is bound to", &pod.body["spec"]["nodeName"], &node);
            }
        }
    }
}
