//! Routes a resource request to its handler: the generic verbs, a subresource, or a resource that is not stored.

mod binding;
mod component_status;
mod eviction;
mod pod_streams;
mod proxy;
mod resource_metrics;
mod reviews;
mod scale;
mod spdy;
mod stream_translator;
mod token;

pub(crate) use resource_metrics::ResourceMetrics;
pub(crate) use token::TokenIssuer;

use crate::auth::Authenticator;
use crate::codec::respond;
use crate::context::RequestContext;
use crate::egress::Egress;
use crate::handlers::ResourceHandler;
use crate::http::{HandlerResult, request_body};
use crate::rest::verbs::Watches;
use crate::rest::{WritePipeline, verbs};
use axum::body::Body;
use http::Request;
use std::sync::Arc;
use tricorn_meta::Status;

/// The components that resource requests need.
pub(crate) struct Resources {
    pub pipeline: Arc<WritePipeline>,
    pub watches: Arc<Watches>,
    pub egress: Arc<Egress>,
    pub authenticator: Arc<Authenticator>,
    pub token_issuer: TokenIssuer,
}

impl Resources {
    /// Serves an authorized request for `endpoint`'s resource.
    pub(crate) async fn serve(&self, context: &RequestContext, handler: &Arc<ResourceHandler>, request: Request<Body>) -> HandlerResult {
        let info = &context.info;
        if !info.subresource.is_empty() {
            Box::pin(self.serve_subresource(context, handler, request)).await
        } else if reviews::is_review(&info.group, &info.resource) {
            Box::pin(reviews::serve(&self.authenticator, &self.pipeline, context, handler, request)).await
        } else {
            verbs::check_request(context, handler)?;
            match (handler.group.as_str(), handler.plural.as_str()) {
                ("", "bindings") => Box::pin(binding::serve(&self.pipeline, context, handler, &request_body::read(request).await?)).await,
                ("", "componentstatuses") => component_status::serve(&self.pipeline.storage.registry, context, handler),
                _ => verbs::serve(&self.pipeline, &self.watches, context, handler, request).await,
            }
        }
    }

    async fn serve_subresource(&self, context: &RequestContext, handler: &Arc<ResourceHandler>, request: Request<Body>) -> HandlerResult {
        let Self { pipeline, watches, egress, token_issuer, .. } = self;
        let info = &context.info;
        let Some(below) = handler.resource.subresource(&info.subresource) else {
            // For custom resources, upstream routes any subresource and then reports the object as not found.
            return Err(match handler.is_builtin() {
                true => Status::path_not_found(),
                false => Status::not_found(&handler.group, &handler.plural, &info.name),
            });
        };
        // A proxy forwards any method. The legacy watch paths are authorized as reads whatever the method, so they must not reach a proxy.
        if (info.subresource != "proxy" || info.verb == "watch") && !below.verbs.contains(&info.verb) {
            return Err(match handler.is_builtin() {
                true => Status::method_not_allowed(),
                false => Status::method_not_supported(&handler.group, &handler.plural, &info.verb),
            });
        }
        if matches!(info.subresource.as_str(), "scale" | "binding" | "eviction" | "token") {
            respond::check_acceptable(context, handler)?;
        }
        match (handler.plural.as_str(), info.subresource.as_str(), info.verb.as_str()) {
            (_, "scale", _) => scale::serve(pipeline, context, handler, request).await,
            ("pods", "binding", "create") => binding::serve(pipeline, context, handler, &request_body::read(request).await?).await,
            ("pods", "eviction", "create") => eviction::serve(pipeline, context, handler, &request_body::read(request).await?).await,
            ("serviceaccounts", "token", "create") => {
                token::serve(pipeline, token_issuer, context, handler, &request_body::read(request).await?).await
            }
            ("pods", "log", "get") => pod_streams::log(&pipeline.storage.registry, egress, context, handler, request).await,
            ("pods", "exec" | "attach" | "portforward", "get" | "create") => {
                pod_streams::stream(pipeline, egress, context, handler, request).await
            }
            ("nodes" | "pods" | "services", "proxy", _) => proxy::serve(&pipeline.admission, egress, context, handler, request).await,
            (_, "status" | "finalize" | "approval" | "ephemeralcontainers" | "resize", "get" | "update" | "patch") => {
                verbs::check_request(context, handler)?;
                verbs::serve(pipeline, watches, context, handler, request).await
            }
            (_, subresource, verb) => Err(Status::method_not_supported(&handler.group, &format!("{}/{subresource}", handler.plural), verb)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestApi;
    use serde_json::{Value, json};

    #[tokio::test]
    async fn get_permission_alone_does_not_allow_exec() {
        let api = TestApi::start().await;
        api.create_pod("a", &json!({})).await;
        // With permission the result is 400, since the pod has no node.
        for (verbs, code) in [(vec!["get"], 403), (vec!["get", "create"], 400)] {
            let below = ["pods/exec", "pods/attach", "pods/portforward"];
            api.allow_eve(&json!([{"apiGroups": [""], "resources": below, "verbs": verbs}]));
            for resource in below {
                let path = resource.replace("pods", "/api/v1/namespaces/default/pods/a");
                assert_eq!(api.as_eve(Request::get(&path), Body::empty()).await.status().as_u16(), code, "{path} with the verbs {verbs:?}");
            }
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn pod_level_resources_can_be_resized() {
        let api = TestApi::start().await;
        let space = "/api/v1/namespaces/default";
        api.create(&format!("{space}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await;
        let resources = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
        let spec = json!({"resources": resources, "containers": [{"name": "c", "image": "i"}]});
        api.create(&format!("{space}/pods"), &json!({"metadata": {"name": "a"}, "spec": spec})).await;
        let path = format!("{space}/pods/a/resize");
        let (code, pod) = api.patch(&path, &json!({"spec": {"hostname": "h", "resources": {"limits": {"cpu": "4"}}}})).await;
        assert_eq!((code, &pod["spec"]["hostname"], &pod["metadata"]["generation"]), (200, &Value::Null, &json!(2)), "{pod}");
        assert_eq!(pod["spec"]["resources"], json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "4", "memory": "1Gi"}}));
        // A client that does not know the field drops it.
        let (code, kept) = api.patch(&path, &json!({"spec": {"resources": null}})).await;
        assert_eq!((code, &kept["spec"]["resources"]), (200, &pod["spec"]["resources"]), "{kept}");
        let (code, err) = api.patch(&path, &json!({"spec": {"resources": {"limits": {"cpu": null}}}})).await;
        assert_eq!(code, 422, "{err}");
        api.stop().await;
    }
}
