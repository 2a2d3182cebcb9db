//! Webhooks that misbehave.

use super::*;
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::sync::atomic::{AtomicUsize, Ordering};

const FAILED: &str = "Internal error occurred: failed calling webhook \"a.example.org\": ";

/// Checks that a call of `webhook` fails with an error that contains `why`, and that `failurePolicy: Ignore` lets the request pass.
async fn assert_fails(collection: &str, webhook: &MockWebhook, fields: Value, why: &str) {
    let api = TestApi::start().await;
    configure(&api, collection, "a", webhook, "configmaps", fields.clone()).await;
    let response = api.post(MAPS, &named("a")).await;
    let (code, message) = error(&response);
    assert!(code == 500 && message.starts_with(FAILED) && message.contains(why), "{code} {message}");
    api.delete(&format!("{collection}/a")).await;
    configure(&api, collection, "a", webhook, "configmaps", merged(fields, &json!({"failurePolicy": "Ignore"}))).await;
    api.create(MAPS, &named("a")).await;
    api.stop().await;
}

async fn answering(body: impl Fn() -> Body + Send + Sync + 'static) -> MockWebhook {
    MockWebhook::start(move |_| ready(Response::new(body()))).await
}

#[tokio::test]
async fn a_webhook_that_hangs_times_out() {
    let silent = MockWebhook::start(|_| std::future::pending()).await;
    let why = format!("failed to call webhook: Post \"{}/?timeout=1s\": context deadline exceeded", silent.url());
    let stalled = answering(|| Body::from_stream(stream::iter([Ok::<_, std::io::Error>("{")]).chain(stream::pending()))).await;
    tokio::join!(
        assert_fails(VALIDATING, &silent, json!({"timeoutSeconds": 1}), &why),
        assert_fails(MUTATING, &stalled, json!({"timeoutSeconds": 1}), "context deadline exceeded"),
    );
}

#[tokio::test]
async fn a_webhook_that_closes_early_fails() {
    let webhook = answering(|| Body::from_stream(stream::iter([Ok("{"), Err(std::io::Error::other("closed"))]))).await;
    assert_fails(MUTATING, &webhook, json!({}), "EOF").await;
}

#[tokio::test]
async fn a_webhook_that_answers_with_garbage_fails() {
    let why = "couldn't get version/kind; json parse error: json: cannot unmarshal string into Go value";
    assert_fails(VALIDATING, &answering(|| "<html>".into()).await, json!({}), why).await;
    assert_fails(VALIDATING, &answering(|| "{}".into()).await, json!({}), "webhook response was absent").await;
    let deep = answering(|| format!("{{\"request\":{}", "[".repeat(1 << 20)).into()).await;
    assert_fails(VALIDATING, &deep, json!({}), "json parse error").await;
}

#[tokio::test]
async fn a_response_of_100_megabytes_is_not_read() {
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let webhook = answering(move || {
        let (counted, chunk) = (counted.clone(), Bytes::from(vec![b' '; 1 << 20]));
        Body::from_stream(stream::iter(0..100).map(move |index| {
            counted.fetch_max(index, Ordering::Relaxed);
            Ok::<_, std::io::Error>(chunk.clone())
        }))
    })
    .await;
    assert_fails(VALIDATING, &webhook, json!({}), "larger than").await;
    assert!(sent.load(Ordering::Relaxed) < 64, "{sent:?} MiB were sent");
}

#[tokio::test]
async fn a_webhook_with_the_wrong_certificate_gets_no_request() {
    let (webhook, other) = (allowing().await, allowing().await);
    let fields = json!({"clientConfig": {"caBundle": other.ca_bundle()}});
    assert_fails(VALIDATING, &webhook, fields, "x509: certificate signed by unknown authority").await;
    assert_eq!(webhook.requests().len(), 0);
}

#[tokio::test]
async fn an_invalid_response_fails() {
    let some_patch = patch(&json!([]));
    for (collection, fields, why) in [
        (VALIDATING, json!({"uid": "other"}), "\", got \"other\""),
        (VALIDATING, some_patch.clone(), "validating webhook may not return response.patch"),
        (MUTATING, merged(some_patch.clone(), &json!({"patchType": null})), "webhook returned response.patch but not response.patchType"),
        (MUTATING, merged(some_patch, &json!({"patchType": "Merge"})), "unsupported patch type \"Merge\""),
        (MUTATING, patch(&json!({})), "received undecodable patch in webhook response"),
        (MUTATING, patch(&json!([add("/data", "x".repeat(4 << 20))])), "the patch is larger than"),
    ] {
        assert_fails(collection, &mock(move |_| fields.clone()).await, json!({}), why).await;
    }
}

#[tokio::test]
async fn v1beta1_responses_need_no_uid_or_patch_type() {
    let api = TestApi::start().await;
    let fields = merged(patch(&json!([add("/data", json!({"a": "b"}))])), &json!({"patchType": null, "uid": ""}));
    let webhook = mock(move |_| fields.clone()).await;
    configure(&api, MUTATING, "a", &webhook, "configmaps", json!({"admissionReviewVersions": ["v2", "v1beta1", "v1"]})).await;
    assert_eq!(api.create(MAPS, &named("a")).await["data"]["a"], "b");
    assert_eq!(webhook.requests()[0]["apiVersion"], "admission.k8s.io/v1beta1");
    api.stop().await;
}

#[tokio::test]
async fn a_patch_that_does_not_apply_rejects_the_request_despite_the_failure_policy() {
    let api = TestApi::start().await;
    for (operation, why) in [
        (add("/data/a", "b"), "add operation does not apply: doc is missing path"),
        (add("/data", 1), "cannot unmarshal number"),
        (add("/kind", "Secret"), "the patch changed kind"),
    ] {
        let webhook = patching(json!([operation])).await;
        configure(&api, MUTATING, "a", &webhook, "configmaps", json!({"failurePolicy": "Ignore"})).await;
        let response = api.post(MAPS, &named("a")).await;
        assert!(matches!(error(&response), (500, message) if message.contains(why)), "{response:?}");
        api.delete(&format!("{MUTATING}/a")).await;
    }
    api.stop().await;
}

/// Such a webhook can only come from data that was written through v1beta1.
#[tokio::test]
async fn a_webhook_with_side_effects_refuses_a_dry_run() {
    let (api, webhook) = (TestApi::start().await, allowing().await);
    let entry = json!({
        "name": "a.example.org", "clientConfig": webhook.client_config(), "rules": [rule("configmaps")],
        "admissionReviewVersions": ["v1beta1"], "sideEffects": "Unknown",
    });
    let handler = api.server.storage.any_version("admissionregistration.k8s.io", "validatingwebhookconfigurations").unwrap();
    let stored = json!({"metadata": {"name": "a"}, "webhooks": [entry]});
    api.server.storage.registry.create(&handler.stored, "", "a", stored, Default::default()).await.unwrap();
    let response = api.post(&format!("{MAPS}?dryRun=All"), &named("a")).await;
    assert_eq!(error(&response), (400, "admission webhook \"a.example.org\" does not support dry run"));
    api.create(MAPS, &named("a")).await;
    assert_eq!(webhook.requests().len(), 1);
    api.stop().await;
}
