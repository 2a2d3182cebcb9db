//! `delete` with `ignoreStoreReadErrorWithClusterBreakingPotential` (KEP-3926): removes an object that the server cannot decrypt or parse.
//! Finalizers, preconditions and admission all need the object, so none of them applies.

use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::Target;
use crate::http::HandlerResult;
use crate::rest::options::DeleteParameters;
use crate::rest::pipeline::WritePipeline;
use http::StatusCode;
use serde_json::Value;
use tricorn_meta::{Status, StatusDetails};

/// The verb that the user needs besides `delete`.
const VERB: &str = "unsafe-delete-ignore-read-errors";

pub(super) async fn serve(pipeline: &WritePipeline, context: &RequestContext, target: Target<'_>, options: &Value) -> HandlerResult {
    let Target { handler, namespace, name, .. } = target;
    let dry_run = DeleteParameters::parse_for_unreadable(&context.query, options)?.dry_run;
    context.with_audit(|record| record.annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", ""));
    pipeline.authorization.authorize_verb(context, VERB).await?;
    pipeline.storage.registry.delete_unreadable(&handler.stored, namespace, name, context.write_options(dry_run)).await?;
    let details =
        StatusDetails { name: name.to_owned(), group: handler.group.clone(), kind: handler.plural.clone(), ..StatusDetails::default() };
    respond::status(context, StatusCode::OK, &Status::success(Some(details)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::VERB;
    use crate::testing::{TestApi, within};
    use axum::body::Body;
    use serde_json::json;

    #[tokio::test]
    async fn only_an_unreadable_object_is_deleted_and_only_with_the_extra_verb() {
        let (api, maps) = (TestApi::start().await, "/api/v1/namespaces/default/configmaps");
        let other = api.another_server();
        let providers = json!([{"aesgcm": {"keys": [{"name": "lost", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}, {"identity": {}}]);
        let resources = json!([{"resources": ["configmaps"], "providers": providers}]);
        let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources});
        other.server.storage.registry.encryption().configure(&configuration.to_string()).await.unwrap();
        api.create(maps, &json!({"metadata": {"name": "good"}})).await;
        other.create(maps, &json!({"metadata": {"name": "bad", "finalizers": ["example.com/a"]}})).await;

        let url = |name: &str, more: &str| format!("{maps}{name}?ignoreStoreReadErrorWithClusterBreakingPotential=true{more}");
        for (name, more, code) in
            [("/good", "", 409), ("/none", "", 404), ("", "", 422), ("/bad", "&gracePeriodSeconds=0", 422), ("/bad", "&dryRun=All", 200)]
        {
            assert_eq!(api.delete(&url(name, more)).await.0, code, "{name} {more}");
        }
        for (verbs, code) in [(json!(["delete"]), 403), (json!(["delete", VERB]), 200)] {
            api.allow_eve(&json!([{"verbs": verbs, "apiGroups": [""], "resources": ["configmaps"]}]));
            assert_eq!(api.as_eve(http::Request::delete(url("/bad", "")), Body::empty()).await.status(), code);
        }
        within(async {
            while api.get(maps, "").await.1["items"].as_array().map(Vec::len) != Some(1) {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        })
        .await;
        api.stop().await;
    }
}
