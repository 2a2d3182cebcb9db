//! `serviceaccounts/token`: issues a service account token, optionally bound to a pod, Secret or node.

use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::checks::check_namespace;
use crate::storage::Storage;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status, Timestamp};
use tricorn_pki::{Claims, KubernetesClaims, Reference, ServiceAccountKey};

const DEFAULT_SECONDS: i64 = 3600;
const MIN_SECONDS: i64 = 600;
const MAX_SECONDS: i64 = 1 << 32;
/// The lifetime that the ServiceAccount admission plugin asks for. The odd number tells its tokens from those that users configure.
const INJECTED_SECONDS: i64 = 3607;
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;

/// Signs service account tokens.
pub(crate) struct TokenIssuer {
    /// The `iss` claim, and the default audience.
    pub name: String,
    pub key: Arc<ServiceAccountKey>,
    /// As in `TokenOptions`.
    pub max_expiration: Option<Duration>,
    pub extend_expiration: bool,
}

pub(super) async fn serve(
    pipeline: &WritePipeline,
    issuer: &TokenIssuer,
    context: &RequestContext,
    handler: &ResourceHandler,
    bytes: &[u8],
) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let mut review = decode::unstored(context, bytes, ("authentication.k8s.io", "v1", "TokenRequest"))?;
    let target = Target::new(handler, context);
    check_namespace(target, &review)?;
    let account = pipeline.storage.registry.read(&handler.stored, target.namespace, target.name).await?;
    let seconds = |review: &Value| review["spec"]["expirationSeconds"].as_i64().unwrap_or(DEFAULT_SECONDS);
    review["spec"]["expirationSeconds"] = seconds(&review).into();
    let validate = |review: &mut Value| check(target, review, seconds(review));
    let mut review = pipeline.admission.admit_unstored(context, target, &parameters, review, validate).await?;
    let mut seconds = seconds(&review);
    let requested: Vec<String> =
        review["spec"]["audiences"].as_array().into_iter().flatten().filter_map(|one| one.as_str().map(str::to_owned)).collect();
    let audiences = if requested.is_empty() { vec![issuer.name.clone()] } else { requested };
    let now = object_meta::now().seconds();
    let mut bound = KubernetesClaims {
        namespace: target.namespace.to_owned(),
        serviceaccount: Reference { name: account.name().to_owned(), uid: account.uid().to_owned() },
        ..KubernetesClaims::default()
    };
    bind(&pipeline.storage, target, &review["spec"]["boundObjectRef"], &mut bound).await?;
    if let Some(max) = issuer.max_expiration.and_then(|max| i64::try_from(max.as_secs()).ok()).filter(|max| seconds > *max) {
        context.warn(format!("requested expiration of {seconds} seconds shortened to {max} seconds"));
        seconds = max;
    }
    // Older clients read their pod's token only once. The response keeps the short lifetime, so that kubelets still replace it hourly.
    let is_injected = seconds == INJECTED_SECONDS && bound.pod.is_some() && audiences.iter().all(|audience| *audience == issuer.name);
    let is_extended = issuer.extend_expiration && is_injected;
    bound.warnafter = is_extended.then_some(now + seconds);
    let claims = Claims {
        aud: audiences.clone(),
        exp: now + if is_extended { EXTENDED_SECONDS } else { seconds },
        iat: now,
        nbf: now,
        iss: issuer.name.clone(),
        jti: object_meta::uid(),
        sub: format!("system:serviceaccount:{}:{}", target.namespace, target.name),
        kubernetes: bound,
    };
    let token = issuer.key.sign(&claims).map_err(|error| Status::internal(format_args!("failed to sign a token: {error}")))?;
    // Requests made with the token carry the same credential ID.
    context.with_audit(|record| record.annotate("authentication.kubernetes.io/issued-credential-id", &format!("JTI={}", claims.jti)));
    review["apiVersion"] = json!("authentication.k8s.io/v1");
    review["kind"] = json!("TokenRequest");
    review["metadata"]["name"] = json!(target.name);
    review["metadata"]["namespace"] = json!(target.namespace);
    review["metadata"]["uid"] = json!(object_meta::uid());
    review["metadata"]["creationTimestamp"] = json!(Timestamp::from_seconds(now).rfc3339());
    review["spec"]["audiences"] = json!(audiences);
    review["spec"]["expirationSeconds"] = json!(seconds);
    review["status"] = json!({"token": token, "expirationTimestamp": Timestamp::from_seconds(now + seconds).rfc3339()});
    respond::value(context, StatusCode::CREATED, &review)
}

fn check(target: Target<'_>, review: &Value, seconds: i64) -> Result<(), Status> {
    let (name, attestations) = (object_meta::text(review, "name"), &review["spec"]["attestations"]);
    let path = FieldPath::new("spec.expirationSeconds");
    let error = match seconds {
        _ if !name.is_empty() && name != target.name => {
            FieldError::invalid(&FieldPath::new("metadata.name"), name, "must match the service account name if specified")
        }
        // Tokens that are bound to webhook configurations are an alpha feature.
        _ if attestations.as_object().is_some_and(|given| !given.is_empty()) => {
            let why = "attestations may only be specified with a webhook bound object reference";
            FieldError::invalid(&FieldPath::new("spec.attestations"), attestations.clone(), why)
        }
        MIN_SECONDS..=MAX_SECONDS => return Ok(()),
        ..MIN_SECONDS => FieldError::invalid(&path, seconds, "may not specify a duration less than 10 minutes"),
        _ => FieldError::invalid(&path, seconds, "may not specify a duration larger than 2^32 seconds"),
    };
    Err(Status::invalid("authentication.k8s.io", "TokenRequest", target.name, vec![error]))
}

/// Looks up the object that the token is bound to, and adds it to the claims.
async fn bind(storage: &Storage, target: Target<'_>, wanted: &Value, claims: &mut KubernetesClaims) -> Result<(), Status> {
    if wanted.is_null() {
        return Ok(());
    }
    let bound_kind = GroupVersionKind::of(wanted);
    let plural = match (bound_kind.group.as_str(), bound_kind.kind.as_str()) {
        ("", "Pod") => "pods",
        ("", "Secret") => "secrets",
        ("", "Node") => "nodes",
        _ => return Err(Status::bad_request(format!("cannot bind token to object of type {bound_kind}"))),
    };
    let name = wanted["name"].as_str().filter(|name| !name.is_empty()).ok_or_else(|| Status::bad_request("Name parameter required."))?;
    let object = read(storage, plural, target.namespace, name).await?;
    let uid = wanted["uid"].as_str().unwrap_or_default();
    if !uid.is_empty() && uid != object_meta::text(&object, "uid") {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict("", &bound_kind.kind, name, why));
    }
    let reference = Reference { name: name.to_owned(), uid: object_meta::text(&object, "uid").to_owned() };
    match plural {
        "pods" => {
            if object["spec"]["serviceAccountName"].as_str() != Some(target.name) {
                let message =
                    format!("cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.", target.name);
                return Err(Status::bad_request(message));
            }
            let node = object["spec"]["nodeName"].as_str().unwrap_or_default();
            if !node.is_empty()
                && let Ok(node) = read(storage, "nodes", "", node).await
            {
                claims.node =
                    Some(Reference { name: object_meta::text(&node, "name").to_owned(), uid: object_meta::text(&node, "uid").to_owned() });
            }
            claims.pod = Some(reference);
        }
        "secrets" => claims.secret = Some(reference),
        _ => claims.node = Some(reference),
    }
    Ok(())
}

async fn read(storage: &Storage, plural: &str, namespace: &str, name: &str) -> Result<Arc<Value>, Status> {
    Ok(storage.registry.read(&storage.core(plural)?.stored, namespace, name).await?.shared_value())
}
