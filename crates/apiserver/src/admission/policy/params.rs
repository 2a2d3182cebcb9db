//! Reads the params of a binding, and checks that its author may read them.

use crate::admission::CONFIGURATION_GROUP;
use crate::handlers::{ResourceHandler, Target};
use crate::storage::Storage;
use serde_json::Value;
use std::sync::Arc;
use tricorn_admission::ClusterReader;
use tricorn_admission::policy::{ParamAccess, ParamQuery, ParamSelection};
use tricorn_meta::{FieldError, GroupVersionKind, Status, UserInfo};
use tricorn_registry::{Freshness, ListOutcome, ListQuery, Object};

/// The handler of a `paramKind`, if the kind is served and its objects are stored.
pub(super) fn handler_of(storage: &Storage, kind: &GroupVersionKind) -> Option<Arc<ResourceHandler>> {
    let is_kind = |one: &ResourceHandler| one.kind == kind.kind && one.group == kind.group && one.version == kind.version;
    storage.handlers.load().all().iter().find(|one| is_kind(one) && one.has_verb("watch")).cloned()
}

/// Reads params from the watch cache, in `handler`'s version and in name order.
pub(super) async fn read(storage: &Storage, handler: &ResourceHandler, query: &ParamQuery<'_>) -> Result<Vec<Arc<Value>>, Status> {
    let found: Vec<Arc<Object>> = match query.selection {
        ParamSelection::Name(name) => match storage.registry.get(&handler.stored, query.namespace, name, Freshness::ReadYourWrites).await {
            Err(err) if err.is_not_found() => Vec::new(),
            object => vec![object?],
        },
        ParamSelection::Labels(selector) => {
            let namespace = handler.namespaced.then(|| query.namespace.to_owned());
            let list = ListQuery { namespace, version: Freshness::ReadYourWrites, ..ListQuery::default() };
            match storage.registry.list(&handler.stored, &list).await? {
                ListOutcome::Page(page) => page.objects.into_iter().filter(|object| selector.matches_by(|key| object.label(key))).collect(),
                ListOutcome::Expired { message, .. } => return Err(Status::expired(message)),
            }
        }
    };
    handler.read_in_version(found).await
}

/// Returns an error if `user` writes a policy or binding whose params they may not read.
pub(crate) async fn check_param_access(
    storage: &Storage,
    cluster: &dyn ClusterReader,
    user: &UserInfo,
    target: Target<'_>,
    old: Option<&Value>,
    new: &Value,
) -> Option<FieldError> {
    if target.handler.group != CONFIGURATION_GROUP {
        return None;
    }
    let access = ParamAccess::of(&target.handler.plural, old, new)?;
    Box::pin(access.check(user, |kind| handler_of(storage, kind).map(|handler| handler.plural.clone()), cluster)).await
}
