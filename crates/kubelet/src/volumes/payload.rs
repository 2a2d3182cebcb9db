//! The files of volumes that are made from API objects: configMap, secret, downwardAPI, projected.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, PodCertificateProjection, Secret,
    ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use super::atomic::{File, Files};
use super::ownership::FsGroup;
use crate::pod::env::{self, DownwardValues};
use crate::pod::size_limit::SizeLimit;

const DEFAULT_MODE: i32 = 0o644;
/// The space that the smallest file takes.
const PAGE_BYTES: usize = 4096;

/// Reads objects from the API, through a cache.
#[async_trait::async_trait]
pub trait Objects: Send + Sync {
    /// A ConfigMap of the pod's namespace; none when it does not exist.
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<ConfigMap>, String>;
    /// A Secret of the pod's namespace; none when it does not exist.
    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Secret>, String>;
    /// A token of the pod's service account, fresh enough to be used.
    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String, String>;
    /// The certificates (PEM) of the ClusterTrustBundles that a projection selects.
    async fn trust_anchors(&self, pod: &Pod, source: &ClusterTrustBundleProjection) -> Result<String, String>;
    /// The credentials of the `podCertificate` at `index` among the sources of the pod's volume.
    async fn credentials(&self, pod: &Pod, volume: &str, index: usize) -> Result<Credentials, String>;
}

/// A pod's private key and its certificate.
#[derive(Clone)]
pub struct Credentials {
    /// The key, as PEM.
    pub key: String,
    /// The certificate and its intermediates, as PEM.
    pub chain: String,
}

/// Data by key.
type Data = BTreeMap<String, Vec<u8>>;

/// All of a ConfigMap's data as bytes.
fn config_map_data(config_map: ConfigMap) -> Data {
    let text = config_map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
    let binary = config_map.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0));
    text.chain(binary).collect()
}

/// All of a Secret's data as bytes.
pub fn secret_data(secret: Secret) -> Data {
    secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()
}

/// The files of a volume of one of these types.
pub(super) async fn files(
    pod: &Pod,
    volume: &Volume,
    objects: &dyn Objects,
    downward_values: &DownwardValues,
    size_limit: &mut SizeLimit,
) -> Result<Files, String> {
    let projector = Projector { pod, objects, downward_values };
    let mut out = Payload { files: Files::new(), size_limit };
    if let Some(source) = &volume.config_map {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        projector.config_map(&source.name, source.items.as_deref(), source.optional, mode, &mut out).await?;
    } else if let Some(source) = &volume.secret {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let name = source.secret_name.as_deref().unwrap_or_default();
        projector.secret(name, source.items.as_deref(), source.optional, mode, &mut out).await?;
    } else if let Some(source) = &volume.downward_api {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        projector.downward(source.items.iter().flatten(), mode, &mut out)?;
    } else if let Some(source) = &volume.projected {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        for (index, projection) in source.sources.iter().flatten().enumerate() {
            if let Some(source) = &projection.pod_certificate {
                projector.certificate(source, &objects.credentials(pod, &volume.name, index).await?, mode, &mut out)?;
            } else {
                projector.projection(projection, mode, &mut out).await?;
            }
        }
    }
    Ok(out.files)
}

/// A volume's files so far.
struct Payload<'a> {
    files: Files,
    size_limit: &'a mut SizeLimit,
}

impl Payload<'_> {
    fn add(&mut self, path: String, file: File) -> Result<(), String> {
        self.size_limit.take(file.bytes.len().max(PAGE_BYTES))?;
        // The API takes `./name`, too.
        self.files.insert(path.split('/').filter(|part| !["", "."].contains(part)).collect::<Vec<_>>().join("/"), file);
        Ok(())
    }
}

struct Projector<'a> {
    pod: &'a Pod,
    objects: &'a dyn Objects,
    downward_values: &'a DownwardValues,
}

impl Projector<'_> {
    async fn config_map(
        &self,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: Option<bool>,
        mode: i32,
        out: &mut Payload<'_>,
    ) -> Result<(), String> {
        let data = match self.objects.config_map(self.pod, name).await? {
            Some(found) => config_map_data(found),
            None if optional == Some(true) => Data::new(),
            None => return Err(format!("configmap \"{name}\" not found")),
        };
        select(data, items, optional, mode, "configmap references non-existent config key", out)
    }

    async fn secret(
        &self,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: Option<bool>,
        mode: i32,
        out: &mut Payload<'_>,
    ) -> Result<(), String> {
        let data = match self.objects.secret(self.pod, name).await? {
            Some(found) => secret_data(found),
            None if optional == Some(true) => Data::new(),
            None => return Err(format!("secret \"{name}\" not found")),
        };
        select(data, items, optional, mode, "references non-existent secret key", out)
    }

    fn downward<'f>(&self, items: impl Iterator<Item = &'f DownwardAPIVolumeFile>, mode: i32, out: &mut Payload<'_>) -> Result<(), String> {
        for item in items {
            let text = if let Some(reference) = &item.field_ref {
                env::field(self.pod, &reference.field_path, self.downward_values)?
            } else if let Some(reference) = &item.resource_field_ref {
                env::resource_field(self.pod, None, reference, self.downward_values)?
            } else {
                continue;
            };
            let file = File { bytes: text.into_bytes(), mode: item.mode.unwrap_or(mode) as u32, owner: None };
            out.add(item.path.clone(), file)?;
        }
        Ok(())
    }

    async fn projection(&self, projection: &VolumeProjection, mode: i32, out: &mut Payload<'_>) -> Result<(), String> {
        if let Some(source) = &projection.config_map {
            self.config_map(&source.name, source.items.as_deref(), source.optional, mode, out).await
        } else if let Some(source) = &projection.secret {
            self.secret(&source.name, source.items.as_deref(), source.optional, mode, out).await
        } else if let Some(source) = &projection.downward_api {
            self.downward(source.items.iter().flatten(), mode, out)
        } else if let Some(source) = &projection.service_account_token {
            self.token(source, mode, out).await
        } else if let Some(source) = &projection.cluster_trust_bundle {
            let anchors = self.objects.trust_anchors(self.pod, source).await?;
            out.add(source.path.clone(), self.identity_file(anchors, mode))
        } else if *projection == VolumeProjection::default() {
            // The API server has dropped an unknown source, with a warning.
            Ok(())
        } else {
            Err(format!("projections of type {} are not supported", super::plugins::type_name(projection, &[])))
        }
    }

    async fn token(&self, source: &ServiceAccountTokenProjection, mode: i32, out: &mut Payload<'_>) -> Result<(), String> {
        let seconds = source.expiration_seconds.unwrap_or(3600);
        let token = self.objects.token(self.pod, source.audience.as_deref(), seconds).await?;
        out.add(source.path.clone(), self.identity_file(token, mode))
    }

    fn certificate(
        &self,
        source: &PodCertificateProjection,
        credentials: &Credentials,
        mode: i32,
        out: &mut Payload<'_>,
    ) -> Result<(), String> {
        let Credentials { key, chain } = credentials;
        let files = [
            (&source.credential_bundle_path, format!("{key}{chain}")),
            (&source.key_path, key.clone()),
            (&source.certificate_chain_path, chain.clone()),
        ];
        for (path, text) in files {
            if let Some(path) = path.clone().filter(|path| !path.is_empty()) {
                out.add(path, self.identity_file(text, mode))?;
            }
        }
        Ok(())
    }

    /// The file of a token, a certificate or a trust bundle. If the pod says who reads it, no one else can.
    fn identity_file(&self, text: String, mode: i32) -> File {
        let owner = only_user(self.pod);
        // With an fsGroup, the group gets read access when the file is written.
        let mode = if owner.is_some() || FsGroup::of(self.pod).is_some() { 0o600 } else { mode as u32 };
        File { bytes: text.into_bytes(), mode, owner }
    }
}

/// The user that all containers run as, if there is one. That user owns tokens, certificates and trust bundles.
fn only_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut users = all.map(|container| container.security_context.as_ref().and_then(|context| context.run_as_user).or(of_pod));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first as u32)
}

fn select(
    data: Data,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    mode: i32,
    missing_key: &str,
    out: &mut Payload<'_>,
) -> Result<(), String> {
    match items.filter(|items| !items.is_empty()) {
        None => data.into_iter().try_for_each(|(key, bytes)| out.add(key, File { bytes, mode: mode as u32, owner: None }))?,
        Some(items) => {
            for item in items {
                match data.get(&item.key) {
                    Some(bytes) => {
                        let file = File { bytes: bytes.clone(), mode: item.mode.unwrap_or(mode) as u32, owner: None };
                        out.add(item.path.clone(), file)?;
                    }
                    None if optional == Some(true) => {}
                    None => return Err(format!("{missing_key}: {}", item.key)),
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_under_many_paths_hits_the_size_limit() {
        let items: Vec<_> = (0..200).map(|n| KeyToPath { key: "k".into(), path: n.to_string(), ..KeyToPath::default() }).collect();
        let mut out = Payload { files: Files::new(), size_limit: &mut { SizeLimit::FILES } };
        let refused = select(Data::from([("k".into(), vec![0; 1 << 20])]), Some(&items), None, DEFAULT_MODE, "secret", &mut out);
        assert!(refused.is_err_and(|why| why.ends_with("exceeds the limit of 128 MiB")));
        assert_eq!(out.files.len(), 128);
    }

    #[test]
    fn a_token_has_an_owner_only_if_all_containers_run_as_that_user() {
        for (of_pod, own, owner) in [(Some(1), None, Some(1)), (Some(1), Some(1), Some(1)), (Some(1), Some(2), None), (None, Some(2), None)]
        {
            let containers = serde_json::json!([{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": own}}]);
            let pod = serde_json::json!({"spec": {"securityContext": {"runAsUser": of_pod}, "containers": containers}});
            assert_eq!(serde_json::from_value(pod).map(|pod| only_user(&pod)).ok(), Some(owner));
        }
    }
}
