//! AdmissionReview on the wire: encoding requests, and decoding and verifying responses.

use crate::admission::Dispatch;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Display;
use tricorn_admission::{Matched, Phase};
use tricorn_meta::{GroupVersionKind, GroupVersionResource, Reason, Status, StatusDetails, UserInfo, gvk};

/// Upstream's error for a response such as an error page, which it reads as a YAML string. People search for this text.
const PLAIN_TEXT: &str = r#"json: cannot unmarshal string into Go value of type struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;

/// A version of AdmissionReview. Their requests are the same, but v1 is stricter about responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReviewVersion {
    V1,
    V1Beta1,
}

impl ReviewVersion {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "v1" => Some(Self::V1),
            "v1beta1" => Some(Self::V1Beta1),
            _ => None,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// An AdmissionRequest without its UID, which differs for each call.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionRequest<'a> {
    kind: &'a GroupVersionKind,
    resource: &'a GroupVersionResource,
    #[serde(skip_serializing_if = "str::is_empty")]
    sub_resource: &'a str,
    request_kind: &'a GroupVersionKind,
    request_resource: &'a GroupVersionResource,
    #[serde(skip_serializing_if = "str::is_empty")]
    request_sub_resource: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    operation: &'a str,
    user_info: &'a UserInfo,
    object: Option<&'a Value>,
    old_object: Option<&'a Value>,
    dry_run: bool,
    options: Value,
}

/// The JSON of an [`AdmissionRequest`].
#[derive(Clone)]
pub(super) struct EncodedRequest(Bytes);

impl EncodedRequest {
    fn new(dispatch: &Dispatch<'_, '_>, matched: &Matched) -> Result<Self, serde_json::Error> {
        let (request, objects) = (dispatch.request(), dispatch.objects(matched));
        let request = AdmissionRequest {
            kind: &matched.kind,
            resource: &matched.resource,
            sub_resource: request.subresource,
            request_kind: &request.kind,
            request_resource: &request.resource,
            request_sub_resource: request.subresource,
            // As upstream. Webhooks recognize the deletion of a collection by this.
            name: if dispatch.context.info.verb == "deletecollection" { "" } else { request.name },
            namespace: request.namespace,
            operation: request.operation.as_str(),
            user_info: request.user,
            object: objects.object,
            old_object: objects.old_object,
            dry_run: request.dry_run,
            options: request.options_json(),
        };
        serde_json::to_vec(&request).map(|json| Self(json.into()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The body of one call.
    pub(super) fn review(&self, version: ReviewVersion, uid: &str) -> Bytes {
        let head = format!(r#"{{"kind":"AdmissionReview","apiVersion":"{}","request":{{"uid":"{uid}","#, version.api_version());
        let fields = self.0.strip_prefix(b"{").unwrap_or_default();
        [head.as_bytes(), fields, b"}\n"].concat().into()
    }
}

/// The encodings of one state of a request. Webhooks that ask for the same version share one.
#[derive(Default)]
pub(super) struct EncodedRequests(Vec<(Matched, EncodedRequest)>);

impl EncodedRequests {
    pub(super) fn get(&mut self, dispatch: &Dispatch<'_, '_>, matched: Matched) -> Result<EncodedRequest, Status> {
        if let Some((_, encoded)) = self.0.iter().find(|(known, _)| *known == matched) {
            return Ok(encoded.clone());
        }
        let encoded = EncodedRequest::new(dispatch, &matched).map_err(Status::internal)?;
        self.0.push((matched, encoded.clone()));
        Ok(encoded)
    }
}

// Go accepts null for any field, hence the options. Other fields, such as an echoed request, are skipped without being built.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionReview {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<AdmissionResponse>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionResponse {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Denial>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

/// The `status` of a response that denies a request.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Denial {
    code: Option<i32>,
    reason: Option<String>,
    message: Option<String>,
    details: Option<StatusDetails>,
}

impl Denial {
    /// The error for the client.
    pub(super) fn into_status(self, webhook: &str) -> Status {
        let code = u16::try_from(self.code.unwrap_or(0).clamp(400, 999)).unwrap_or(400);
        let reason = self.reason.unwrap_or_default();
        let message = match self.message.as_deref().filter(|message| !message.is_empty()).unwrap_or(&reason) {
            "" => format!("admission webhook {webhook:?} denied the request without explanation"),
            why => format!("admission webhook {webhook:?} denied the request: {why}"),
        };
        Status::custom(code, serde_json::from_value::<Reason>(reason.into()).unwrap_or_default(), message, self.details)
    }
}

/// A verified response.
#[derive(Debug)]
pub(super) struct Verdict {
    pub denial: Option<Denial>,
    /// A JSON patch, or empty.
    pub patch: Vec<u8>,
    pub audit_annotations: BTreeMap<String, String>,
    pub warnings: Vec<String>,
}

impl Verdict {
    /// Decodes the response to the review with this version and UID. An error is upstream's reason for the failed call.
    pub(super) fn decode(body: &[u8], version: ReviewVersion, uid: &str, phase: Phase) -> Result<Self, String> {
        let review: AdmissionReview = serde_json::from_slice(body).map_err(|error| {
            let why =
                if body.trim_ascii_start().first().is_some_and(|first| !b"{[".contains(first)) { PLAIN_TEXT } else { &error.to_string() };
            format!("failed to call webhook: couldn't get version/kind; json parse error: {why}")
        })?;
        let invalid = |why: &dyn Display| format!("received invalid webhook response: {why}");
        let response = review.response.ok_or_else(|| invalid(&"webhook response was absent"))?;
        let patch = BASE64_STANDARD.decode(response.patch.as_deref().unwrap_or_default().replace(['\r', '\n'], ""));
        let patch = patch.map_err(|error| format!("failed to call webhook: illegal base64 data in response.patch: {error}"))?;
        if version == ReviewVersion::V1 {
            let (api_version, kind) = (review.api_version.unwrap_or_default(), review.kind.unwrap_or_default());
            verify_v1(&response, &api_version, &kind, uid).map_err(|why| invalid(&why))?;
            verify_patch_type(phase, !patch.is_empty(), response.patch_type.as_deref()).map_err(|why| invalid(&why))?;
        }
        let denial = (response.allowed != Some(true)).then(|| response.status.unwrap_or_default());
        let has_other_type = |patch_type: &String| version == ReviewVersion::V1 && patch_type != "JSONPatch" && denial.is_none();
        if let Some(other) = response.patch_type.filter(has_other_type) {
            return Err(format!("unsupported patch type {other:?}"));
        }
        let (audit_annotations, warnings) = (response.audit_annotations.unwrap_or_default(), response.warnings.unwrap_or_default());
        Ok(Self { denial, patch, audit_annotations, warnings })
    }
}

fn verify_v1(response: &AdmissionResponse, api_version: &str, kind: &str, uid: &str) -> Result<(), String> {
    let found = response.uid.as_deref().unwrap_or_default();
    if found != uid {
        return Err(format!("expected response.uid={uid:?}, got {found:?}"));
    }
    if (api_version, kind) != (ReviewVersion::V1.api_version(), "AdmissionReview") {
        let (group, version) = gvk::split_api_version(api_version);
        return Err(format!("expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got {group}/{version}, Kind={kind}"));
    }
    Ok(())
}

fn verify_patch_type(phase: Phase, has_patch: bool, patch_type: Option<&str>) -> Result<(), &'static str> {
    Err(match (phase, has_patch, patch_type) {
        (Phase::Validating, true, _) => "validating webhook may not return response.patch",
        (Phase::Validating, false, Some(_)) => "validating webhook may not return response.patchType",
        (Phase::Mutating, true, None) => "webhook returned response.patch but not response.patchType",
        (Phase::Mutating, false, Some(_)) => "webhook returned response.patchType but not response.patch",
        (Phase::Mutating, true, Some("")) => "webhook returned invalid response.patchType of \"\"",
        _ => return Ok(()),
    })
}
