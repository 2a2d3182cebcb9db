//! Changing parts of an object: JSON patch, merge patch, strategic merge patch, apply.

use crate::Answer;
use crate::body::{self, Document};
use crate::chain;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::options::{FieldValidation, WriteParameters};
use crate::pipeline::{Owners, Target, Write, check_named, check_versioned, complain, read, settle, unknown_field, unmarshal_errors};
use crate::respond;
use crate::server::Server;
use crate::stamp;
use http::StatusCode;
use serde_json::Value;
use tricorn_meta::json::printed;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status};
use tricorn_patch::{json_patch, merge_patch, strategic_merge};
use tricorn_registry::Object;
use tricorn_schema::{Mismatch, Node};

/// The media types that a patch may have.
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
const APPLY_PATCH: &str = "application/apply-patch+yaml";
const APPLY_CBOR_PATCH: &str = "application/apply-patch+cbor";

/// A patch of any sort.
pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
    Apply(Value),
}

impl Patch {
    /// Reads a body, and what there is to complain of its fields; only built-in kinds know how lists merge strategically.
    pub(crate) fn parse(
        context: &Context,
        endpoint: &Endpoint,
        parameters: &WriteParameters,
        bytes: &[u8],
    ) -> Result<(Self, Vec<String>), Status> {
        let (document, sort): (_, fn(Value) -> Self) = match body::content_type(&context.headers) {
            JSON_PATCH => (body::json(bytes), Self::Json),
            MERGE_PATCH => (body::json(bytes), Self::Merge),
            STRATEGIC_PATCH if endpoint.is_builtin() => (body::json(bytes), Self::Strategic),
            APPLY_PATCH => (body::yaml(bytes), Self::Apply),
            APPLY_CBOR_PATCH => (body::cbor(bytes), Self::Apply),
            _ => {
                let all = [JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, APPLY_PATCH, APPLY_CBOR_PATCH];
                let known: Vec<&str> = all.into_iter().filter(|media| endpoint.is_builtin() || *media != STRATEGIC_PATCH).collect();
                return Err(Status::unsupported_media_type(&known));
            }
        };
        let unreadable = |refusal: Status| Status::bad_request(format!("error decoding patch: {}", refusal.message()));
        let Document { value, twice } = document.map_err(unreadable)?;
        context.note(|record| record.sent(&value));
        let mut patch = sort(value);
        // Upstream merges it without types, and `2.0` will do for an integer then.
        if let Self::Strategic(value) = &mut patch {
            tricorn_schema::normalize_custom(value);
        }
        patch.check(context, parameters)?;
        let complaints = match &patch {
            Self::Json(steps) => {
                strange_fields(steps).chain(twice.complaints()).map(|complaint| format!("json patch {complaint}")).collect()
            }
            Self::Merge(_) | Self::Strategic(_) => twice.complaints().collect(),
            Self::Apply(_) if parameters.field_validation == FieldValidation::Strict && !twice.lines.is_empty() => {
                let why = unmarshal_errors(&twice.lines);
                return Err(Status::bad_request(format!("error strict decoding patch: error converting YAML to JSON: {why}")));
            }
            Self::Apply(_) => twice.lines,
        };
        Ok((patch, complaints))
    }

    /// Refuses what this sort of patch cannot be asked for.
    fn check(&self, context: &Context, parameters: &WriteParameters) -> Result<(), Status> {
        let invalid = |error| Err(Status::invalid("meta.k8s.io", "PatchOptions", "", vec![error]));
        match self {
            Self::Apply(_) if !parameters.named_manager => {
                invalid(FieldError::required(&FieldPath::new("fieldManager"), "is required for apply patch"))
            }
            Self::Apply(applied) => {
                let fields = applied["metadata"].get("managedFields").and_then(Value::as_array);
                if fields.is_some_and(|fields| !fields.is_empty()) {
                    return Err(Status::bad_request("metadata.managedFields must be nil"));
                }
                Ok(())
            }
            _ if parameters.force || context.query.get("force").is_some() => {
                invalid(FieldError::forbidden(&FieldPath::new("force"), "may not be specified for non-apply patch"))
            }
            _ => Ok(()),
        }
    }

    /// The refusal of a patch that makes something unreadable of `before`, with what is of the wrong type in it. A strategic one is shown as it was
    /// read, others as what they make.
    pub(crate) fn refused(&self, node: Node<'_>, mut before: Value, wrong: Option<Mismatch>, mut why: String) -> Status {
        let shown = match self {
            Self::Strategic(patch) => {
                why = wrong.map_or(why, |wrong| wrong.conversion);
                printed(patch)
            }
            _ => match self.change(node, &mut before) {
                Ok(()) => before.to_string(),
                Err(refusal) => return refusal,
            },
        };
        Status::invalid("", "", "", vec![FieldError::invalid(&FieldPath::new("patch"), shown, why)])
    }

    /// Changes an object of the type `node`. An apply is more than a change of the object.
    pub(crate) fn change(&self, node: Node<'_>, value: &mut Value) -> Result<(), Status> {
        match self {
            // What Go makes of no operations, and of no changes.
            Self::Json(Value::Null) | Self::Strategic(Value::Null) => Ok(()),
            Self::Json(patch) => json_patch(value, patch),
            Self::Merge(patch) => merge_patch(value, patch),
            Self::Strategic(patch) => strategic_merge(node, value, patch),
            Self::Apply(_) => Err(Status::internal("an apply is no patch of the stored object alone")),
        }
    }
}

/// The complaints of what the steps of a JSON patch have and no step knows.
fn strange_fields(steps: &Value) -> impl Iterator<Item = String> {
    const KNOWN: [&str; 4] = ["op", "path", "from", "value"];
    steps.as_array().into_iter().flatten().enumerate().flat_map(|(number, step)| {
        let fields = step.as_object().into_iter().flat_map(|fields| fields.keys());
        fields.filter(|name| !KNOWN.contains(&name.as_str())).map(move |name| unknown_field(&format!("[{number}].{name}")))
    })
}

pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Endpoint, bytes: &[u8]) -> Answer {
    let parameters = WriteParameters::parse(context)?;
    let target = Target::new(endpoint, context);
    let (patch, complaints) = Patch::parse(context, endpoint, &parameters, bytes)?;
    match patch {
        Patch::Apply(applied) => {
            complain(context, &parameters, &endpoint.kind, &endpoint.version, complaints)?;
            serve_apply(server, context, target, applied, &parameters).await
        }
        patch => {
            let make = |old: &Object| {
                let mut new = endpoint.shown(old.value());
                patch.change(endpoint.node(), &mut new)?;
                check_named(target, &new)?;
                settle(target, &mut new)?;
                let wrong = read(context, endpoint, &parameters, &mut new, &complaints).err();
                if let Some(why) = wrong {
                    return Err(patch.refused(endpoint.node(), endpoint.shown(old.value()), endpoint.mismatch(&new), why));
                }
                check_versioned(target, &new)?;
                Ok(Some(endpoint.to_stored(new)))
            };
            let object = server.update_object(Write::new(context, target, &parameters), make).await?;
            respond::object(context, endpoint, StatusCode::OK, &object)
        }
    }
}

async fn serve_apply(server: &Server, context: &Context, target: Target<'_>, mut applied: Value, parameters: &WriteParameters) -> Answer {
    let endpoint = target.endpoint;
    let named = check_named(target, &applied);
    let sent = GroupVersionKind::of(&applied);
    if sent != endpoint.gvk() {
        return Err(Status::bad_request(format!("invalid object type: {sent}")));
    }
    // Nothing is pruned: a configuration with fields that the kind does not have cannot be applied.
    settle(target, &mut applied)?;
    let applied = &applied;
    let make = |old: &Object| {
        let shown = endpoint.shown(old.value());
        let new = server.applied(target, Some(&shown), applied, parameters)?;
        Ok(Some(endpoint.to_stored(new)))
    };
    let write = Write { owners: Owners::Recorded, ..Write::new(context, target, parameters) };
    // Two attempts: between "not there" and the creation somebody else may create.
    for _ in 0..2 {
        match server.update_object(write, make).await {
            Err(refusal) if refusal.is_not_found() && target.subresource.is_empty() => {}
            updated => return respond::object(context, endpoint, StatusCode::OK, &*updated?),
        }
        let uid = stamp::text(applied, "uid");
        if !uid.is_empty() {
            return Err(Status::conflict(
                &endpoint.group,
                &endpoint.plural,
                target.name,
                format_args!("uid mismatch: the provided object specified uid {uid}, and no existing object was found"),
            ));
        }
        // What is there has a name. What is to be made has none but the one that it says.
        named.clone()?;
        chain::authorize_creation(server, context)?;
        let value = endpoint.to_stored(server.applied(target, None, applied, parameters)?);
        match server.create_object(write, stamp::unversioned(value)).await {
            Err(refusal) if refusal.is_already_exists() => {}
            created => return respond::object(context, endpoint, StatusCode::CREATED, &*created?),
        }
    }
    Err(Status::conflict(
        &endpoint.group,
        &endpoint.plural,
        target.name,
        "the object is created and deleted by others at the same time; please try again",
    ))
}
