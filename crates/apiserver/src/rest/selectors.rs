//! Turns the label and field selectors of a list, watch or collection deletion into predicates.

use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use std::sync::Arc;
use tricorn_meta::{FieldSelector, LabelSelector, Status};
use tricorn_registry::{Object, Predicate};

const MAX_REQUIREMENTS: usize = 128;

/// The objects that a request selects.
pub(crate) struct Selection {
    /// What the registry evaluates on stored objects.
    pub stored: Predicate,
    /// What can be evaluated only after a conversion webhook, which may change labels and any field but the name and namespace.
    pub converted: Predicate,
}

/// Parses the request's selectors.
pub(crate) fn selection(context: &RequestContext, handler: &Arc<ResourceHandler>) -> Result<Selection, Status> {
    let labels = match context.query.get("labelSelector") {
        None => LabelSelector::everything(),
        Some(text) => LabelSelector::parse(text).map_err(Status::bad_request)?,
    };
    let mut fields = match context.query.get("fieldSelector") {
        None => FieldSelector::everything(),
        Some(text) => FieldSelector::parse(text).map_err(|error| Status::bad_request(error.to_string()))?,
    };
    // Each requirement is evaluated for each object while the cache is locked.
    for (selector, count) in [("labelSelector", labels.requirements().len()), ("fieldSelector", fields.requirements.len())] {
        if count > MAX_REQUIREMENTS {
            return Err(Status::bad_request(format!("a {selector} may have {MAX_REQUIREMENTS} requirements at most")));
        }
    }
    if let Some(unknown) = fields.requirements.iter().map(|one| one.path.as_str()).find(|field| !handler.selects_by(field)) {
        return Err(Status::bad_request(handler.unselectable(unknown)));
    }
    let name = Some(context.info.name.clone()).filter(|name| !name.is_empty());
    if name.is_some() && !fields.is_everything() && fields.exact("metadata.name") != name.as_deref() {
        return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name"));
    }
    if !handler.has_conversion_webhook() {
        return Ok(Selection { stored: predicate(context, handler, name, labels, fields), converted: Predicate::all() });
    }
    let mut identity = FieldSelector::everything();
    identity.requirements.extend(fields.requirements.extract_if(.., |one| matches!(&*one.path, "metadata.name" | "metadata.namespace")));
    Ok(Selection {
        stored: predicate(context, handler, name, LabelSelector::everything(), identity),
        converted: predicate(context, handler, None, labels, fields),
    })
}

fn predicate(
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    name: Option<String>,
    labels: LabelSelector,
    fields: FieldSelector,
) -> Predicate {
    if labels.is_everything() && fields.is_everything() && name.is_none() {
        return Predicate::all();
    }
    let narrowest = narrowest(context, handler, &fields).map(|(field, value)| (field.to_owned(), value.to_owned(), handler.clone()));
    let handler = handler.clone();
    let predicate = Predicate::new(move |object: &Object| {
        name.as_ref().is_none_or(|name| object.name() == name)
            && (fields.is_everything() || fields.matches_by(|field| Some(handler.field(object, field))))
            && labels.matches_by(|key| object.label(key))
    });
    let Some((field, value, handler)) = narrowest else { return predicate };
    // The index key includes the version, since a field's path may differ between versions.
    let named = format!("{} {}", handler.gvk().api_version(), handler.field_name(&field));
    predicate.with_index(named, move |object| handler.field(object, &field), value)
}

/// The most selective equality among the request's fields, for use as an index. Returns `None` if the URL's namespace is the best one,
/// which the registry indexes itself.
fn narrowest<'a>(context: &'a RequestContext, handler: &ResourceHandler, fields: &'a FieldSelector) -> Option<(&'a str, &'a str)> {
    let of_path = Some(("metadata.name", context.info.name.as_str())).filter(|(_, name)| !name.is_empty());
    let of_selector = fields.requirements.iter().filter(|one| one.equal).map(|one| (one.path.as_str(), one.value.as_str()));
    let in_namespace = handler.namespaced && !context.info.namespace.is_empty();
    let rank = |field: &str| match field {
        "metadata.name" => Some(0),
        "spec.nodeName" => Some(1),
        _ if in_namespace => None,
        "metadata.namespace" => Some(2),
        _ => Some(3),
    };
    of_path.into_iter().chain(of_selector).filter(|(field, _)| rank(field).is_some()).min_by_key(|(field, _)| rank(field))
}

#[cfg(test)]
mod tests {

    use crate::testing::TestApi;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_field_selector_must_match_the_name_in_the_url() {
        let api = TestApi::start().await;
        for selector in ["metadata.name%3Db", "metadata.namespace%3Ddefault"] {
            let path = format!("/api/v1/watch/namespaces/default/configmaps/a?fieldSelector={selector}");
            let (code, err) = api.get(&path, "").await;
            let why = "fieldSelector metadata.name doesn't match requested name";
            assert_eq!((code, err["message"].as_str()), (400, Some(why)), "{selector}");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn selector_requirements_are_limited() {
        let api = TestApi::start().await;
        for (count, code) in [(128, 200), (129, 400)] {
            let keys: Vec<String> = (0..count).map(|number| format!("k{number}")).collect();
            assert_eq!(api.get(&format!("/api/v1/configmaps?labelSelector={}", keys.join(",")), "").await.0, code);
            let names: Vec<String> = keys.iter().map(|key| format!("metadata.name!%3D{key}")).collect();
            assert_eq!(api.get(&format!("/api/v1/configmaps?fieldSelector={}", names.join(",")), "").await.0, code);
        }
        api.stop().await;
    }
}
