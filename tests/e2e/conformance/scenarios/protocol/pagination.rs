//! Paginated lists during concurrent writes.

use crate::conformance::api::{Api, url_encode};
use crate::conformance::case::Case;
use crate::conformance::scenarios::{config_map, core, create, create_namespace};
use serde_json::json;

const COUNT: usize = 40;
const LIMIT: usize = 17;

pub async fn pages(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-chunks").await, "configmaps");
    for number in 0..COUNT {
        create(api, case, &all, &config_map(&format!("c-{number:02}"), json!({"of": "chunks"}))).await;
    }
    let whole = api.get(&all).await;
    let names = whole.names();
    let first = api.get(&format!("{all}?limit={LIMIT}")).await;
    case.equal("the first page", first.names().len(), LIMIT);
    let left = first.body["metadata"]["remainingItemCount"].as_i64();
    case.equal("remainingItemCount", left, i64::try_from(names.len() - LIMIT).ok());
    let selected = api.get(&format!("{all}?limit={LIMIT}&labelSelector=of%3Dchunks")).await;
    case.check(
        "a list with a selector has no remainingItemCount",
        selected.body["metadata"].get("remainingItemCount").is_none(),
        &selected.body["metadata"],
    );

    // Writes between pages are not visible.
    create(api, case, &all, &config_map("c-99", json!({}))).await;
    api.delete(&format!("{all}/c-{:02}", COUNT - 1)).await;
    let (mut seen, mut page) = (first.names(), first);
    loop {
        let token = page.text("/metadata/continue").to_owned();
        if token.is_empty() {
            break;
        }
        let version = page.version();
        page = api.get(&format!("{all}?limit={LIMIT}&continue={}", url_encode(&token))).await;
        if !case.code("a page", &page, 200) {
            return;
        }
        case.equal("its version", page.version(), version);
        seen.extend(page.names());
    }
    case.equal("all pages together", seen, names);
    case.check(
        "the last page has no remainingItemCount",
        page.body["metadata"].get("remainingItemCount").is_none(),
        &page.body["metadata"],
    );
    // A continue token without a limit returns the rest.
    let first = api.get(&format!("{all}?limit=1")).await;
    let rest = api.get(&format!("{all}?continue={}", url_encode(first.text("/metadata/continue")))).await;
    case.equal("the rest without a limit", rest.names().len() + 1, api.get(&all).await.names().len());

    let both = api
        .get(&format!("{all}?limit=1&resourceVersion={}&continue={}", first.version(), url_encode(first.text("/metadata/continue"))))
        .await;
    case.rejected("a version with a token", &both, 400, "BadRequest", "resource version is not allowed when using continue");
    case.rejected(
        "an invalid continue token",
        &api.get(&format!("{all}?limit=1&continue=nonsense")).await,
        400,
        "BadRequest",
        "continue key is not valid",
    );
}
