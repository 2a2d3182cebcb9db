//! Builds the requests that stage and publish a volume for a pod, from the API's objects.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::{Pod, Secret, SecretReference};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tricorn_proto::csi::{NodePublishVolumeRequest, NodeStageVolumeRequest};

use super::attach::Attachment;
use super::driver::{Capability, Driver};
use super::{Source, attach, text};
use crate::context::Context;
use crate::pod::spec;
use crate::volumes::ownership::FsGroup;
use crate::volumes::payload::{Objects, secret_data};
use crate::volumes::{api, step_failed};

const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// All that is needed to publish a volume without the API. It holds secrets, and so is never logged.
pub(super) struct Requests {
    pub driver: Arc<Driver>,
    pub source: Source,
    pub target: PathBuf,
    /// The UID of the VolumeAttachment, if the volume has one.
    pub attachment_uid: Option<String>,
    /// `None` if the driver does not stage this volume.
    pub stage: Option<NodeStageVolumeRequest>,
    pub publish: NodePublishVolumeRequest,
    /// The contents of `vol_data.json`, for a file system.
    pub volume_data: Option<Value>,
    /// The group, if it is for the kubelet to apply.
    pub fs_group: Option<FsGroup>,
    /// Whether a mount option gives all files the pod's SELinux label.
    pub has_selinux_context: bool,
    pub requires_republish: bool,
}

/// The driver's CSIDriver, or the defaults if it has none. Fails if it does not allow this kind of volume.
pub(super) async fn settings(context: &Context, source: &Source) -> Result<CSIDriverSpec, String> {
    let (mode, driver) = (source.lifecycle_mode(), &source.driver);
    let Some(CSIDriver { spec, .. }) = api::find(context, None, driver).await? else {
        let refusal = || format!("volume mode {mode:?} not supported by driver {driver} (no CSIDriver object)");
        return if source.is_inline() { Err(refusal()) } else { Ok(CSIDriverSpec::default()) };
    };
    let modes = spec.volume_lifecycle_modes.clone().unwrap_or_else(|| vec!["Persistent".into()]);
    if !modes.iter().any(|supported| supported == mode) {
        return Err(format!("volume mode {mode:?} not supported by driver {driver} (only supports {modes:?})"));
    }
    Ok(spec)
}

pub(super) fn is_attachable(source: &Source, settings: &CSIDriverSpec) -> bool {
    !source.is_inline() && settings.attach_required != Some(false)
}

/// An error is the text of an event.
pub(super) async fn build(context: &Context, pod: &Pod, source: &Source, settings: &CSIDriverSpec) -> Result<Requests, String> {
    let (csi, node_name) = (&context.volumes.csi, &context.config.node_name);
    let (staging, publishing) = source.steps();
    let failed = |step: &'static str| move |cause: String| step_failed(step, &source.name, cause);
    let first_step = if source.is_inline() { publishing } else { staging };
    let driver = csi.registry.wait_for(&source.driver).await.map_err(failed(first_step))?;
    let capabilities = driver.capabilities().await.map_err(failed(first_step))?;
    let Attachment { uid: attachment_uid, publish_context } = if is_attachable(source, settings) {
        attach::current(context, source).await.map_err(failed("MountVolume.WaitForAttach"))?
    } else {
        Attachment::default()
    };

    let (group, driver_applies_group) = (FsGroup::of(pod), capabilities.contains(&Capability::VolumeMountGroup));
    let can_mount_with_label = context.features.selinux && settings.se_linux_mount == Some(true);
    if can_mount_with_label {
        check_change_policy(pod, source).map_err(failed(first_step))?;
    }
    let selinux_option = selinux_option(pod, source).filter(|_| can_mount_with_label);
    let mount_group = group.filter(|_| driver_applies_group).map(|group| group.gid);
    let capability = source.capability(capabilities, mount_group, selinux_option.as_deref());
    let mut volume_context: HashMap<String, String> = source.attributes.clone().into_iter().collect();

    let mut stage = None;
    if !source.is_inline() && capabilities.contains(&Capability::StageUnstageVolume) {
        let recorded = csi.records.get(&source.unique_name()).and_then(|volume| volume.staging_path);
        stage = Some(NodeStageVolumeRequest {
            volume_id: source.handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: text(&recorded.unwrap_or_else(|| csi.layout.staging_path(source))),
            volume_capability: Some(capability.clone()),
            secrets: secrets(context, source.stage_secret.as_ref()).await.map_err(failed(staging))?,
            volume_context: volume_context.clone(),
        });
    }

    let mut secrets = secrets(context, source.publish_secret.as_ref()).await.map_err(failed(publishing))?;
    if settings.pod_info_on_mount == Some(true) {
        volume_context.extend(pod_info(pod, source));
    }
    if let Some(tokens) = tokens(context, pod, settings).await.map_err(failed(publishing))? {
        let fields = if settings.service_account_token_in_secrets == Some(true) { &mut secrets } else { &mut volume_context };
        fields.insert(TOKENS_KEY.into(), tokens);
    }
    let target = csi.target(spec::uid(pod), source);
    let publish = NodePublishVolumeRequest {
        volume_id: source.handle.clone(),
        publish_context,
        staging_target_path: stage.as_ref().map(|stage| stage.staging_target_path.clone()).unwrap_or_default(),
        target_path: text(&target),
        volume_capability: Some(capability),
        readonly: source.read_only,
        secrets,
        volume_context,
    };
    let volume_data = json!({
        "attachmentID": source.attachment_name(node_name), "driverName": source.driver, "nodeName": node_name,
        "specVolID": source.name, "volumeHandle": source.handle, "volumeLifecycleMode": source.lifecycle_mode(),
    });
    Ok(Requests {
        driver,
        source: source.clone(),
        target,
        attachment_uid,
        stage,
        publish,
        volume_data: (!source.is_block).then_some(volume_data),
        fs_group: group.filter(|_| !driver_applies_group && source.takes_fs_group(settings.fs_group_policy.as_deref())),
        has_selinux_context: selinux_option.is_some(),
        requires_republish: settings.requires_republish == Some(true),
    })
}

/// The data of a Secret that a volume names for a call.
pub(super) async fn secrets(context: &Context, reference: Option<&SecretReference>) -> Result<HashMap<String, String>, String> {
    let Some(SecretReference { name, namespace }) = reference else { return Ok(HashMap::new()) };
    let secret: Secret = api::fetch(context, namespace.as_deref(), name.as_deref().unwrap_or_default()).await?;
    let as_text = |(key, bytes): (String, Vec<u8>)| match String::from_utf8(bytes) {
        Ok(value) => Ok((key, value)),
        Err(_) => Err(format!("the key {key} of the driver's Secret is not UTF-8 text")),
    };
    secret_data(secret).into_iter().map(as_text).collect()
}

fn pod_info(pod: &Pod, source: &Source) -> [(String, String); 5] {
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or_default();
    [
        ("pod.name", spec::name(pod)),
        ("pod.namespace", spec::namespace(pod)),
        ("pod.uid", spec::uid(pod)),
        ("serviceAccount.name", account),
        ("ephemeral", if source.is_inline() { "true" } else { "false" }),
    ]
    .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()))
}

/// The pod's tokens for the driver, as a JSON object by audience.
async fn tokens(context: &Context, pod: &Pod, settings: &CSIDriverSpec) -> Result<Option<String>, String> {
    let mut tokens = serde_json::Map::new();
    for request in settings.token_requests.iter().flatten() {
        let audience = Some(request.audience.as_str()).filter(|audience| !audience.is_empty());
        let token = context.objects.token(pod, audience, request.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS)).await?;
        let expiration = expiration(&token).ok_or("the service account token has no expiration time")?;
        tokens.insert(request.audience.clone(), json!({"token": token, "expirationTimestamp": expiration.to_string()}));
    }
    Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
}

fn expiration(token: &str) -> Option<Timestamp> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    Timestamp::from_second(claims["exp"].as_i64()?).ok()
}

/// Refuses a pod that asks for a mount option on a volume that other pods may share. Nothing here would keep their labels from conflicting.
fn check_change_policy(pod: &Pod, source: &Source) -> Result<(), String> {
    let policy = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.se_linux_change_policy.as_deref());
    if policy == Some("MountOption") && !source.is_inline() && !source.is_block && source.access_modes != ["ReadWriteOncePod"] {
        return Err("seLinuxChangePolicy MountOption is supported only for ReadWriteOncePod volumes; use Recursive".into());
    }
    Ok(())
}

/// The mount option that labels a whole ReadWriteOncePod volume, if all containers have the same SELinux level. Without it the runtime
/// labels each file.
fn selinux_option(pod: &Pod, source: &Source) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|_| source.access_modes == ["ReadWriteOncePod"] && !source.is_block)?;
    let of_pod = spec.security_context.as_ref();
    if of_pod.is_some_and(|context| context.se_linux_change_policy.as_deref() == Some("Recursive")) {
        return None;
    }
    let mut labels = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|container| {
        let own = container.security_context.as_ref().and_then(|context| context.se_linux_options.as_ref());
        let options = own.or_else(|| of_pod?.se_linux_options.as_ref())?;
        let user = options.user.as_deref().filter(|user| !user.is_empty()).unwrap_or("system_u");
        Some(format!("{user}:object_r:container_file_t:{}", options.level.as_deref().filter(|level| !level.is_empty())?))
    });
    let label = labels.next()??;
    // A quotation mark would let the pod add mount options.
    let is_plain = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.,:-".contains(&byte));
    (is_plain && labels.all(|other| other.as_ref() == Some(&label))).then(|| format!("context=\"{label}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_option_is_refused_for_a_volume_that_pods_can_share() {
        for (policy, mode, is_ok) in
            [("MountOption", "ReadWriteOnce", false), ("MountOption", "ReadWriteOncePod", true), ("Recursive", "ReadWriteOnce", true)]
        {
            let pod =
                serde_json::from_value(json!({"spec": {"containers": [], "securityContext": {"seLinuxChangePolicy": policy}}})).unwrap();
            let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": [mode], "csi": {"driver": "d", "volumeHandle": "h"}, "claimRef": {"namespace": "n", "name": "c"}}});
            let source = Source::persistent(&serde_json::from_value(volume).unwrap(), false).unwrap();
            assert_eq!(check_change_policy(&pod, &source).is_ok(), is_ok, "{policy} {mode}");
        }
    }

    #[test]
    fn a_volume_is_mounted_with_a_context_only_if_one_label_fits_all_containers() {
        let option = |access_mode: &str, of_pod: Value, own: Value| {
            let containers = json!([{"name": "a"}, {"name": "b", "securityContext": {"seLinuxOptions": own}}]);
            let pod = serde_json::from_value(json!({"spec": {"securityContext": of_pod, "containers": containers}})).unwrap();
            selinux_option(&pod, &Source { access_modes: vec![access_mode.into()], ..Default::default() })
        };
        let (level, once_pod) = (|level: &str| json!({"seLinuxOptions": {"level": level}}), "ReadWriteOncePod");
        assert_eq!(option(once_pod, level("s0:c1,c2"), Value::Null).unwrap(), r#"context="system_u:object_r:container_file_t:s0:c1,c2""#);
        assert_eq!(option("ReadWriteOnce", level("s0"), Value::Null), None);
        assert_eq!(option(once_pod, level("s0"), json!({"level": "s1"})), None);
        assert_eq!(option(once_pod, level("s0\",suid,\""), Value::Null), None);
        assert_eq!(option(once_pod, json!({"seLinuxOptions": {"level": "s0"}, "seLinuxChangePolicy": "Recursive"}), Value::Null), None);
    }
}
