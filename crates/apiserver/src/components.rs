//! `componentstatuses`: deprecated, only read, and stored nowhere.

use crate::Answer;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::respond;
use crate::selectors;
use crate::server::Server;
use http::StatusCode;
use serde_json::json;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Listing, Object};

const COMPONENTS: [&str; 3] = ["scheduler", "controller-manager", "etcd-0"];

/// One component, or all. Scheduler and controllers run where the store leads: all of them are well while this server hears from there.
pub(crate) fn serve(server: &Server, context: &Context, endpoint: &Arc<Endpoint>) -> Answer {
    let is_in_touch = server.registry.store().leadership().borrow().is_in_touch();
    let (healthy, message) = if is_in_touch { ("True", "ok") } else { ("False", "this server's store has no leader, or is stalled") };
    let conditions = json!([{"type": "Healthy", "status": healthy, "message": message}]);
    let selected = selectors::predicate(context, endpoint)?;
    let mut objects = Vec::new();
    for name in COMPONENTS {
        let component = json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": conditions});
        objects.push(Arc::new(Object::unstored(component).map_err(Status::internal)?));
    }
    objects.retain(|object| selected.matches(object));
    if context.info.verb == "list" {
        return respond::list(context, endpoint, Listing { objects, revision: 0, continuation: None, remaining: None });
    }
    let found = objects.first().ok_or_else(|| Status::not_found("", &endpoint.plural, &context.info.name))?;
    respond::object(context, endpoint, StatusCode::OK, found)
}

#[cfg(test)]
mod tests {
    use crate::testing::World;
    use serde_json::json;

    #[tokio::test]
    async fn the_components_are_there_and_well() {
        let world = World::start().await;
        let all = "/api/v1/componentstatuses";
        let (_, list) = world.get(all, "application/json").await;
        for (number, name) in super::COMPONENTS.iter().enumerate() {
            let (code, component) = world.get(&format!("{all}/{name}"), "application/json").await;
            assert_eq!((code, &component), (200, &list["items"][number]));
            assert_eq!(component["conditions"], json!([{"type": "Healthy", "status": "True", "message": "ok"}]));
        }
        assert_eq!(world.get(&format!("{all}/etcd-1"), "application/json").await.0, 404);
        world.stop().await;
    }
}
