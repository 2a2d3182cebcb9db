//! The token controller and the cleaner under their roles.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tricorn_pki::ServiceAccountKey;

use super::*;
use crate::framework::harness::Harness;

const DAY: Duration = Duration::from_hours(24);

fn secret(name: &str, account: &str) -> Value {
    json!({"metadata": {"name": name, "annotations": {ACCOUNT_NAME: account}}, "type": LegacyClaims::SECRET_TYPE})
}

fn data(secret: &Secret, key: &str) -> Option<String> {
    String::from_utf8(secret.data.as_ref()?.get(key)?.0.clone()).ok()
}

#[tokio::test]
async fn a_secret_gets_a_token_and_is_deleted_with_its_service_account() {
    let key = Arc::new(ServiceAccountKey::create().unwrap());
    let config = Config { root_ca_pem: "PEM".to_owned(), service_account_key: Some(key.clone()), ..Config::default() };
    let mut h = Harness::with_config(&["serviceaccount-token-controller"], config).await;
    let robot = json!({"metadata": {"name": "robot"}, "secrets": [{"name": "listed"}, {"name": "other"}]});
    let account = h.create::<ServiceAccount>(robot.clone()).await;
    for (name, account) in [("token", "robot"), ("listed", "robot"), ("kept", "default"), ("orphan", "absent"), ("odd", "../secrets")] {
        h.create::<Secret>(secret(name, account)).await;
    }

    let filled = h.wait_for::<Secret>("token", |secret| data(secret, "token").is_some()).await;
    let claims = key.verifier(Vec::new()).verify_legacy(&data(&filled, "token").unwrap()).unwrap();
    assert_eq!(claims, LegacyClaims::new("default", Reference { name: "robot".into(), uid: account.uid().unwrap() }, "token"));
    assert_eq!([data(&filled, "ca.crt").unwrap(), data(&filled, "namespace").unwrap()], ["PEM", "default"]);

    h.delete::<Secret>("listed").await;
    h.wait_for::<ServiceAccount>("robot", |account| json!(account.secrets) == json!([{"name": "other"}])).await;
    h.wait_idle().await;
    assert_eq!(h.get::<Secret>("token").await.unwrap().data, filled.data, "the token does not change");

    // The account is replaced while no controller runs.
    h.stop().await;
    h.delete::<ServiceAccount>("robot").await;
    h.create::<ServiceAccount>(robot).await;
    h.resume();
    h.wait_list::<Secret>(|all| all.iter().map(ResourceExt::name_any).eq(["kept"])).await;
    h.delete::<ServiceAccount>("default").await;
    h.wait_gone::<Secret>("kept").await;
}

#[tokio::test]
async fn only_an_unused_generated_token_is_invalidated_and_later_deleted() {
    let h = Harness::start(&["legacy-service-account-token-cleaner"]).await;
    let listed = ["unused", "used", "mounted"].map(|name| json!({"name": name}));
    h.create::<ServiceAccount>(json!({"metadata": {"name": "robot"}, "secrets": listed})).await;
    for name in ["unused", "used", "mounted", "manual"] {
        h.create::<Secret>(secret(name, "robot")).await;
    }
    h.patch::<Secret>("used", json!({"metadata": {"labels": {LegacyClaims::LAST_USED_LABEL: "2999-01-01"}}})).await;
    let spec = json!({"containers": [{"name": "a", "image": "a"}], "volumes": [{"name": "a", "secret": {"secretName": "mounted"}}]});
    h.create::<Pod>(json!({"metadata": {"name": "a"}, "spec": spec})).await;
    let state_after = async |days: u32| {
        h.advance(days * DAY).await;
        let mark = |secret: &Secret| if secret.labels().contains_key(LegacyClaims::INVALID_SINCE_LABEL) { "(invalid)" } else { "" };
        h.list::<Secret>().await.iter().map(|secret| secret.name_any() + mark(secret)).collect::<Vec<_>>().join(" ")
    };

    assert_eq!(state_after(364).await, "manual mounted unused used");
    assert_eq!(state_after(3).await, "manual mounted unused(invalid) used");
    assert_eq!(state_after(364).await, "manual mounted unused(invalid) used");
    assert_eq!(state_after(3).await, "manual mounted used");
}

#[test]
fn only_the_token_of_a_former_key_is_replaced() {
    let [former, current, foreign] = [(); 3].map(|()| Arc::new(ServiceAccountKey::create().unwrap()));
    let config = Config { service_account_key: Some(current.clone()), former_token_keys: vec![former.id()], ..Config::default() };
    let (account, empty) = (ServiceAccount::default(), serde_json::from_value::<Secret>(secret("token", "robot")).unwrap());
    let [old, other] = [former, foreign]
        .map(|key| filled(&empty, &account, &Config { service_account_key: Some(key), ..Config::default() }).unwrap().unwrap());
    assert_eq!(filled(&other, &account, &config).unwrap(), None);

    let mut new = filled(&old, &account, &config).unwrap().unwrap();
    assert_eq!(token_key_id(&data(&new, "token").unwrap()), Some(current.id()));
    assert_eq!(new.annotations()[LegacyClaims::REPLACED_ANNOTATION], sha256_hex(data(&old, "token").unwrap().as_bytes()));
    assert_eq!(filled(&new, &account, &config).unwrap(), None);
    new.data = None;
    assert!(!filled(&new, &account, &config).unwrap().unwrap().annotations().contains_key(LegacyClaims::REPLACED_ANNOTATION));
}
