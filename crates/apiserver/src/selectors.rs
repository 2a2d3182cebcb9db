//! Label and field selectors of lists, watches and deletions, as one test of an object.

use crate::context::Context;
use crate::endpoint::Endpoint;
use std::sync::Arc;
use tricorn_meta::{FieldSelector, LabelSelector, Status};
use tricorn_registry::{Object, Predicate};

/// Which objects the request selects.
pub(crate) fn predicate(context: &Context, endpoint: &Arc<Endpoint>) -> Result<Predicate, Status> {
    let labels = match context.query.get("labelSelector") {
        None => LabelSelector::everything(),
        Some(text) => LabelSelector::parse(text).map_err(Status::bad_request)?,
    };
    let fields = match context.query.get("fieldSelector") {
        None => FieldSelector::everything(),
        Some(text) => FieldSelector::parse(text).map_err(|error| Status::bad_request(error.to_string()))?,
    };
    if let Some(unknown) = fields.requirements.iter().map(|one| one.path.as_str()).find(|field| !endpoint.selects_by(field)) {
        return Err(Status::bad_request(endpoint.unselectable(unknown)));
    }
    let name = Some(context.info.name.clone()).filter(|name| !name.is_empty());
    if name.is_some() && !fields.is_everything() && fields.exact("metadata.name") != name.as_deref() {
        return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name"));
    }
    if labels.is_everything() && fields.is_everything() && name.is_none() {
        return Ok(Predicate::all());
    }
    let endpoint = endpoint.clone();
    Ok(Predicate::new(move |object: &Object| {
        name.as_ref().is_none_or(|name| object.name() == name)
            && (fields.is_everything() || fields.matches_by(|field| Some(endpoint.field(object, field))))
            && labels.matches_by(|key| object.label(key))
    }))
}

#[cfg(test)]
mod tests {
    use crate::testing::World;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_name_is_not_selected_by_another() {
        let world = World::start().await;
        for selector in ["metadata.name%3Db", "metadata.namespace%3Ddefault"] {
            let path = format!("/api/v1/watch/namespaces/default/configmaps/a?fieldSelector={selector}");
            let (code, refusal) = world.get(&path, "").await;
            let why = "fieldSelector metadata.name doesn't match requested name";
            assert_eq!((code, refusal["message"].as_str()), (400, Some(why)), "{selector}");
        }
        world.stop().await;
    }
}
