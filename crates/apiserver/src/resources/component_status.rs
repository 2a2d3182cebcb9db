//! `componentstatuses`: deprecated, read-only and not stored.

use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::HandlerResult;
use crate::rest::selectors;
use http::StatusCode;
use serde_json::json;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{ListPage, Object, Registry};

const COMPONENTS: [&str; 3] = ["scheduler", "controller-manager", "etcd-0"];

/// Serves get and list. The scheduler and controllers run on the store's leader, so all components count as healthy while this server is in
/// contact with it.
pub(super) fn serve(registry: &Registry, context: &RequestContext, handler: &Arc<ResourceHandler>) -> HandlerResult {
    let is_in_touch = registry.store().leadership().borrow().is_receiving_updates();
    let (healthy, message) = if is_in_touch { ("True", "ok") } else { ("False", "this server's store has no leader or is stalled") };
    let conditions = json!([{"type": "Healthy", "status": healthy, "message": message}]);
    let selected = selectors::selection(context, handler)?.stored;
    let mut objects = Vec::new();
    for name in COMPONENTS {
        let component = json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": conditions});
        objects.push(Arc::new(Object::unstored(component).map_err(Status::internal)?));
    }
    objects.retain(|object| selected.matches(object));
    if context.info.verb == "list" {
        return respond::list(context, handler, ListPage { objects, revision: 0, continuation: None, remaining: None });
    }
    let found = objects.first().ok_or_else(|| Status::not_found("", &handler.plural, &context.info.name))?;
    respond::object(context, handler, StatusCode::OK, found)
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use serde_json::json;

    #[tokio::test]
    async fn all_components_are_listed_as_healthy() {
        let api = TestApi::start().await;
        let all = "/api/v1/componentstatuses";
        let (_, list) = api.get(all, "application/json").await;
        for (number, name) in super::COMPONENTS.iter().enumerate() {
            let (code, component) = api.get(&format!("{all}/{name}"), "application/json").await;
            assert_eq!((code, &component), (200, &list["items"][number]));
            assert_eq!(component["conditions"], json!([{"type": "Healthy", "status": "True", "message": "ok"}]));
        }
        assert_eq!(api.get(&format!("{all}/etcd-1"), "application/json").await.0, 404);
        api.stop().await;
    }
}
