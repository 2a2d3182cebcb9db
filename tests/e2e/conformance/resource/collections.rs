//! Many objects: lists, selectors, pages.

use super::ResourceTest;
use crate::conformance::api::{Response, url_encode};

/// Objects 1 to 3.
const COUNT: usize = 3;

pub async fn run(test: &ResourceTest<'_>) {
    let (api, case, kind, all) = (test.api, test.case, test.kind, test.all());
    for number in 2..=COUNT {
        test.create(number).await;
    }
    let mut names: Vec<String> = (1..=COUNT).map(|number| test.name(number)).collect();
    names.sort();
    let listed = api.get(&format!("{all}?labelSelector=walk%3Dconformance")).await;
    case.code("a list", &listed, 200);
    case.equal("its kind", listed.text("/kind"), &format!("{}List", kind.kind));
    case.equal("its version", listed.text("/apiVersion"), &kind.api_version());
    case.equal("its items", listed.names(), names.clone());
    case.check("it has a resourceVersion", listed.version().parse::<u64>().is_ok_and(|version| version > 0), listed.version());

    let selected = async |query: &str| -> Response {
        let response = api.get(&format!("{all}?{query}")).await;
        case.code(query, &response, 200);
        response
    };
    for (selector, numbers) in [
        ("walk=conformance,number=2", vec![2]),
        ("walk=conformance,number!=2", vec![1, 3]),
        ("walk=conformance,number in (1,3)", vec![1, 3]),
        ("walk=conformance,number notin (1,3)", vec![2]),
        ("walk,!absent,number==3", vec![3]),
        ("walk=another", vec![]),
    ] {
        let mut expected: Vec<String> = numbers.into_iter().map(|number| test.name(number)).collect();
        expected.sort();
        let query = format!("labelSelector={}", url_encode(selector));
        case.equal(selector, selected(&query).await.names(), expected);
    }
    let query = format!("fieldSelector={}", url_encode(&format!("metadata.name={}", test.name(2))));
    case.equal(&query, selected(&query).await.names(), vec![test.name(2)]);
    case.code("an unsupported field selector", &api.get(&format!("{all}?fieldSelector=un.heard%3Dof")).await, 400);
    case.code("an invalid selector", &api.get(&format!("{all}?labelSelector=a%20b%20c")).await, 400);

    if kind.namespaced {
        let all_namespaces = api.get(&format!("{}?labelSelector=walk%3Dconformance", kind.all_namespaces())).await;
        case.code("a list of all namespaces", &all_namespaces, 200);
        case.check("its items", names.iter().all(|name| all_namespaces.names().contains(name)), all_namespaces.names());
        let query = format!("labelSelector=number%3D2&fieldSelector=metadata.namespace%3D{}", test.namespace);
        let here = api.get(&format!("{}?{query}", kind.all_namespaces())).await;
        // As upstream, this is the one namespaced kind that cannot be selected by its namespace.
        if kind.plural != "podcertificaterequests" {
            case.equal("a namespace as a field", here.names(), vec![test.name(2)]);
        }
    }
    pages(test, &names).await;
}

/// Pages of one item add up to the whole list.
async fn pages(test: &ResourceTest<'_>, names: &[String]) {
    let (api, case) = (test.api, test.case);
    let first = format!("{}?labelSelector=walk%3Dconformance&limit=1", test.all());
    let (mut path, mut seen, mut version) = (first.clone(), Vec::new(), String::new());
    for page in 0..=names.len() {
        let response = api.get(&path).await;
        if !case.code(&format!("page {page}"), &response, 200) {
            return;
        }
        if page == 0 {
            version = response.version();
        }
        case.equal("all pages are of one version", response.version(), version.clone());
        seen.extend(response.names());
        match response.text("/metadata/continue") {
            "" => break,
            token => path = format!("{first}&continue={}", url_encode(token)),
        }
    }
    case.equal("all pages together", seen, names.to_vec());
}
