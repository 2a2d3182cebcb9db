//! Which built-in versions are served: all stable ones, and the betas that are enabled.

use std::collections::BTreeMap;
use std::str::FromStr;
use tricorn_schema::{Resource, catalog};

/// kube-apiserver's `--runtime-config`, such as `certificates.k8s.io/v1beta1=true`. The most specific key for a resource wins.
#[derive(Clone, Debug, Default)]
pub struct RuntimeConfig(BTreeMap<String, bool>);

/// The keys that match a resource, most specific first.
fn keys(resource: &Resource) -> [String; 4] {
    let (version, stage) = (resource.api_version(), if resource.is_beta() { "api/beta" } else { "api/ga" });
    [format!("{version}/{}", resource.plural), version, stage.to_owned(), "api/all".to_owned()]
}

impl RuntimeConfig {
    pub(crate) fn serves(&self, resource: &Resource) -> bool {
        keys(resource).iter().find_map(|key| self.0.get(key).copied()).unwrap_or(!resource.is_beta())
    }
}

impl FromStr for RuntimeConfig {
    type Err = String;

    /// Rejects enabling an unknown API, and disabling a stable one, which the controllers need.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut config = Self::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (key, value) = part.split_once('=').unwrap_or((part, "true"));
            let is_on = value.parse().map_err(|_| format!("{key} must be true or false"))?;
            if is_on && !catalog().resources().flat_map(keys).any(|known| known == key) {
                let betas: Vec<_> = catalog().resources().filter(|resource| resource.is_beta()).map(Resource::api_version).collect();
                return Err(format!("{key} is not implemented; what can be switched on: {}", betas.join(", ")));
            }
            config.0.insert(key.to_owned(), is_on);
        }
        match catalog().resources().find(|resource| !resource.is_beta() && !config.serves(resource)) {
            Some(stable) => Err(format!("switching off {} is not implemented: only betas can be", stable.api_version())),
            None => Ok(config),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestApi;
    use serde_json::json;

    #[test]
    fn the_most_specific_key_wins_and_unsupported_ones_are_rejected() {
        let bundles = catalog().resource("certificates.k8s.io", "v1beta1", "clustertrustbundles").unwrap();
        for (text, expected) in [
            ("", Ok(false)),
            ("api/alpha=false, apps/v1=true", Ok(false)),
            ("api/all=true", Ok(true)),
            ("certificates.k8s.io/v1beta1,api/beta=false", Ok(true)),
            ("certificates.k8s.io/v1beta1/clustertrustbundles=false,certificates.k8s.io/v1beta1=true", Ok(false)),
            ("api/beta=yes", Err("api/beta must be true or false")),
            ("batch/v1=false", Err("switching off batch/v1 is not implemented: only betas can be")),
            ("api/alpha=true", Err("api/alpha is not implemented; what can be switched on: certificates.k8s.io/v1beta1")),
        ] {
            assert_eq!(text.parse().map(|config: RuntimeConfig| config.serves(bundles)), expected.map_err(str::to_owned), "{text}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_disabled_beta_is_neither_served_nor_advertised() {
        for is_on in [false, true] {
            let api = TestApi::with(|config| config.runtime_config = format!("api/beta={is_on}").parse().unwrap()).await;
            let version = "certificates.k8s.io/v1beta1";
            for (path, word) in [("/apis", version), ("/openapi/v3", version), ("/openapi/v2", "v1beta1.ClusterTrustBundle")] {
                assert_eq!(api.get(path, "application/json").await.1.to_string().contains(word), is_on, "{path}");
            }
            assert_eq!(api.get(&format!("/apis/{version}/clustertrustbundles"), "application/json").await.0, if is_on { 200 } else { 404 });
            api.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_object_stored_in_a_beta_version_is_served_and_updated_in_the_stable_one() {
        let api = TestApi::start().await;
        let handler = api.server.storage.any_version("certificates.k8s.io", "clustertrustbundles").unwrap();
        let registry = &api.server.storage.registry;
        let owner = json!({
            "manager": "old", "operation": "Update", "apiVersion": "certificates.k8s.io/v1beta1",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:trustBundle": {}}},
        });
        let stored = json!({
            "apiVersion": "certificates.k8s.io/v1beta1", "kind": "ClusterTrustBundle",
            "metadata": {"name": "a", "uid": "u", "managedFields": [owner]}, "spec": {"trustBundle": "anchors"},
        });
        registry.create(&handler.stored, "", "a", stored, Default::default()).await.unwrap();
        let path = "/apis/certificates.k8s.io/v1/clustertrustbundles/a";
        assert_eq!(api.get(path, "application/json").await.1["apiVersion"], "certificates.k8s.io/v1");
        let (code, patched) = api.patch(path, &json!({"metadata": {"labels": {"a": "b"}}})).await;
        assert_eq!((code, &patched["spec"]["trustBundle"]), (200, &json!("anchors")), "{patched}");
        assert!(patched["metadata"]["managedFields"].as_array().unwrap().iter().any(|entry| entry["manager"] == "old"), "{patched}");
        assert_eq!(registry.read(&handler.stored, "", "a").await.unwrap().api_version(), "certificates.k8s.io/v1");
        api.stop().await;
    }
}
