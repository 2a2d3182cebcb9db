//! The checks of a PodCertificateRequest's status that need the time or the authorizer. As upstream, they are validation and not an
//! admission plugin, so they cannot be turned off.

use serde_json::Value;
use tricorn_admission::ClusterReader;
use tricorn_admission::plugins::is_authorized_for_signer;
use tricorn_meta::FieldError;
use tricorn_meta::json::text;
use tricorn_schema::kinds::{changes_pod_certificate_status, pod_certificate_skew_error};

use super::Write;
use crate::object_meta;

/// Returns an error if the write sets a request's status without the verb `sign` on its signer, or issues a certificate for another time.
pub(super) async fn check_status(write: Write<'_>, cluster: &dyn ClusterReader, old: Option<&Value>, new: &Value) -> Option<FieldError> {
    let old = old.filter(|_| write.target.handler.is("certificates.k8s.io", "podcertificaterequests"))?;
    if !changes_pod_certificate_status(new, old) {
        return None;
    }
    let (user, signer) = (&write.context.user, text(old, "spec.signerName"));
    if is_authorized_for_signer(user, cluster, "sign", signer).await {
        return pod_certificate_skew_error(new, object_meta::now());
    }
    Some(FieldError::forbidden(
        &"spec.signerName".into(),
        format!(r#"User {:?} is not permitted to "sign" for signer {signer:?}"#, user.name),
    ))
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use serde_json::json;
    use tricorn_pki::PodKey;

    use crate::testing::TestApi;

    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";

    #[tokio::test]
    async fn only_the_signer_may_decide_a_request() {
        let api = TestApi::start().await;
        let stub = BASE64_STANDARD.encode(PodKey::generate("ED25519").unwrap().stub_request);
        let spec = json!({"signerName": "example.com/a", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
            "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": stub});
        api.create(REQUESTS, &json!({"metadata": {"name": "r"}, "spec": spec})).await;
        let denied =
            json!({"type": "Denied", "status": "True", "reason": "No", "message": "", "lastTransitionTime": "2027-01-01T00:00:00Z"});
        for (signer, code) in [("example.com/b", 422), ("example.com/*", 200)] {
            api.allow_eve(&json!([
                {"apiGroups": ["certificates.k8s.io"], "resources": ["podcertificaterequests/status"], "verbs": ["patch"]},
                {"apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": [signer], "verbs": ["sign"]},
            ]));
            let patch = http::Request::patch(format!("{REQUESTS}/r/status")).header("content-type", "application/merge-patch+json");
            let response = api.as_eve(patch, json!({"status": {"conditions": [denied]}}).to_string()).await;
            assert_eq!(response.status(), code, "{signer}");
        }
        api.stop().await;
    }
}
