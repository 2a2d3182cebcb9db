//! The `list` verb.

use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::HandlerResult;
use crate::rest::options::ListParameters;
use crate::rest::selectors::{self, Selection};
use std::mem::take;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{ListOutcome, ListQuery, Object, Predicate, Registry};

/// How many objects are converted before selectors see them.
const OBJECTS_PER_CONVERSION_STEP: usize = 1024;

pub(crate) async fn serve(registry: &Registry, context: &RequestContext, handler: &Arc<ResourceHandler>) -> HandlerResult {
    match page(registry, context, handler).await? {
        ListOutcome::Page(listing) => respond::list(context, handler, listing),
        ListOutcome::Expired { message, token } => {
            let err = Status::expired(message);
            let mut body = err.to_json();
            body["metadata"]["continue"] = token.into();
            respond::value(context, http::StatusCode::GONE, &body)
        }
    }
}

/// Lists the objects that the request's namespace, selectors and paging parameters select. They have passed the conversion stage.
pub(super) async fn page(registry: &Registry, context: &RequestContext, handler: &Arc<ResourceHandler>) -> Result<ListOutcome, Status> {
    let parameters = ListParameters::parse(&context.query, false)?;
    let Selection { stored, converted } = selectors::selection(context, handler)?;
    let query = ListQuery {
        namespace: Some(context.info.namespace.clone()).filter(|namespace| handler.namespaced && !namespace.is_empty()),
        version: parameters.version,
        // With a selector on converted objects, the registry cannot tell where the page ends.
        limit: if converted.is_all() { parameters.limit } else { 0 },
        continuation: parameters.continuation,
        predicate: stored,
    };
    let mut outcome = registry.list(&handler.stored, &query).await?;
    if let (ListOutcome::Page(page), true) = (&mut outcome, handler.has_conversion_webhook()) {
        page.objects = Box::pin(convert_and_select(handler, take(&mut page.objects), &converted, parameters.limit)).await?;
        page.truncate(&handler.stored, &query, parameters.limit);
    }
    Ok(outcome)
}

/// Converts `stored` and returns those that match. Unless `limit` is 0, it stops early once it has more than that.
pub(super) async fn convert_and_select(
    handler: &ResourceHandler,
    stored: Vec<Arc<Object>>,
    predicate: &Predicate,
    limit: usize,
) -> Result<Vec<Arc<Object>>, Status> {
    let mut selected = Vec::new();
    let mut stored = stored.into_iter();
    while stored.len() > 0 && (limit == 0 || selected.len() <= limit) {
        let mut objects: Vec<_> = stored.by_ref().take(OBJECTS_PER_CONVERSION_STEP).collect();
        handler.convert_stored(&mut objects).await?;
        selected.extend(objects.into_iter().filter(|object| predicate.matches(object)));
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::{TestApi, within};
    use http::Method;
    use http_body_util::BodyExt;
    use serde_json::{Deserializer, Value, json};

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";

    fn map(name: &str) -> Value {
        json!({"metadata": {"name": name}})
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn continue_tokens_expire_by_the_age_of_the_first_page() {
        let api = TestApi::start().await;
        for name in ["a", "b", "c"] {
            api.create(MAPS, &map(name)).await;
        }
        let token_of = |page: &Value| tricorn_registry::ContinueToken::decode(page["metadata"]["continue"].as_str().unwrap()).unwrap();
        let next =
            async |token: &tricorn_registry::ContinueToken| api.get(&format!("{MAPS}?limit=1&continue={}", token.encode()), "").await;
        let mut token = token_of(&api.get(&format!("{MAPS}?limit=1"), "").await.1);

        *token.issued.as_mut().unwrap() -= 5 * 60;
        assert_eq!(token_of(&next(&token).await.1).issued, token.issued);

        *token.issued.as_mut().unwrap() -= 2 * 60;
        let (code, refusal) = next(&token).await;
        assert_eq!((code, &refusal["reason"]), (410, &json!("Expired")));
        assert_eq!(next(&token_of(&refusal)).await.1["items"][0]["metadata"]["name"], "b");
        api.stop().await;
    }

    /// The second server's cache starts after the revisions that the client has.
    #[tokio::test(flavor = "multi_thread")]
    async fn continue_tokens_and_watches_resume_on_another_server() {
        let api = TestApi::start().await;
        api.create(MAPS, &map("a")).await;
        api.create(MAPS, &map("b")).await;
        let (_, page) = api.get(&format!("{MAPS}?limit=1"), "").await;
        let [version, token] = ["resourceVersion", "continue"].map(|field| page["metadata"][field].as_str().unwrap());
        api.create(MAPS, &map("c")).await;
        api.delete(&format!("{MAPS}/b")).await;

        let other = api.another_server();
        let (_, rest) = other.get(&format!("{MAPS}?continue={token}"), "").await;
        let names: Vec<&Value> = rest["items"].as_array().unwrap().iter().map(|item| &item["metadata"]["name"]).collect();
        assert_eq!((names, rest["metadata"]["resourceVersion"].as_str()), (vec![&json!("b")], Some(version)));

        let (_, mut body) = other.send(Method::GET, &format!("{MAPS}?watch=true&resourceVersion={version}"), "", None).await;
        let (mut text, mut events) = (Vec::<u8>::new(), Vec::<Value>::new());
        while events.len() < 2 {
            text.extend_from_slice(within(body.frame()).await.unwrap().unwrap().data_ref().unwrap());
            events = Deserializer::from_slice(&text).into_iter::<Value>().map_while(Result::ok).collect();
        }
        let seen: Vec<Value> = events.iter().map(|event| json!([event["type"], event["object"]["metadata"]["name"]])).collect();
        assert_eq!(seen, [json!(["ADDED", "c"]), json!(["DELETED", "b"])]);
        other.server.storage.registry.shutdown().await;
        api.stop().await;
    }
}
