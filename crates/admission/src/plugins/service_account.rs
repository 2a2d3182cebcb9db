//! The ServiceAccount plugin.

use async_trait::async_trait;
use serde_json::{Map, Value, json};
use tricorn_meta::Status;

use super::node_restriction::references_secrets;
use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const DEFAULT_ACCOUNT: &str = "default";
const VOLUME_PREFIX: &str = "kube-api-access-";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const ENFORCE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// The lifetime of a projected token. The odd value distinguishes it from an explicitly requested hour.
const TOKEN_SECONDS: u32 = 3607;

/// The characters of generated names: no vowels, and none that are easily confused.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Ensures that every pod runs as an existing service account, and adds that account's token volume and image pull secrets.
pub struct ServiceAccount {
    suffix: fn() -> String,
}

impl Default for ServiceAccount {
    fn default() -> Self {
        Self { suffix: random_suffix }
    }
}

impl ServiceAccount {
    /// Uses `suffix` to generate the last five characters of the token volume's name.
    pub fn with_suffix(suffix: fn() -> String) -> Self {
        Self { suffix }
    }
}

fn random_suffix() -> String {
    (0..5).map(|_| char::from(NAME_ALPHABET[rand::random_range(0..NAME_ALPHABET.len())])).collect()
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn is_mirror(pod: &Value) -> bool {
    pod.pointer("/metadata/annotations").and_then(|a| a.get(MIRROR_ANNOTATION)).is_some()
}

/// Whether the request adds ephemeral containers to a pod.
fn adds_ephemeral_containers(request: &AdmissionAttributes<'_>) -> bool {
    request.operation == Operation::Update && request.is("", "pods", "ephemeralcontainers")
}

#[async_trait]
impl Plugin for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods")
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods") || adds_ephemeral_containers(request)
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if is_mirror(request.new_object()) {
            return validate_mirror(request);
        }
        let name = match text(request.new_object(), "/spec/serviceAccountName") {
            "" => DEFAULT_ACCOUNT.to_owned(),
            name => name.to_owned(),
        };
        let account = find(request, cluster, &name).await?;
        let suffix = self.suffix;
        if let Some(spec) = request.object.as_mut().and_then(|o| o.get_mut("spec")).and_then(Value::as_object_mut) {
            spec.insert("serviceAccountName".into(), name.as_str().into());
            spec.insert("serviceAccount".into(), name.into());
            let wanted = spec.get("automountServiceAccountToken").or_else(|| account.get("automountServiceAccountToken"));
            if wanted.and_then(Value::as_bool).unwrap_or(true) {
                mount_token(spec, suffix);
            }
            let no_secrets = spec.get("imagePullSecrets").and_then(Value::as_array).is_none_or(Vec::is_empty);
            if let (true, Some(secrets)) = (no_secrets, account.get("imagePullSecrets").and_then(Value::as_array).filter(|s| !s.is_empty()))
            {
                spec.insert("imagePullSecrets".into(), Value::Array(secrets.clone()));
            }
        }
        Ok(())
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let pod = request.new_object();
        if is_mirror(pod) && !adds_ephemeral_containers(request) {
            return validate_mirror(request);
        }
        let name = text(pod, "/spec/serviceAccountName").to_owned();
        if name.is_empty() {
            return Err(request.forbidden("no service account specified for pod"));
        }
        let account = find(request, cluster, &name).await?;
        let enforced = account.pointer("/metadata/annotations").and_then(|a| a.get(ENFORCE_SECRETS)).and_then(Value::as_str);
        // The values that Go's `strconv.ParseBool` reads as true.
        if matches!(enforced, Some("1" | "t" | "T" | "true" | "True" | "TRUE")) {
            check_mountable_secrets(request, &account, &name)
        } else {
            Ok(())
        }
    }
}

/// Enforces `kubernetes.io/enforce-mountable-secrets`: the pod may use only the Secrets that its account lists.
fn check_mountable_secrets(request: &AdmissionAttributes<'_>, account: &Value, name: &str) -> Result<(), Status> {
    if adds_ephemeral_containers(request) {
        // The rest of the pod was checked when it was created.
        return check_env_secrets(request, account, name, "ephemeral container", "/spec/ephemeralContainers");
    }
    let pod = request.new_object();
    for volume in list(pod, "/spec/volumes") {
        let secret = text(volume, "/secret/secretName");
        if !may_mount(account, secret) {
            let why = format!(
                "volume with secret.secretName={secret:?} is not allowed because service account {name} does not reference that secret"
            );
            return Err(request.forbidden(why));
        }
    }
    check_env_secrets(request, account, name, "init container", "/spec/initContainers")?;
    check_env_secrets(request, account, name, "container", "/spec/containers")?;
    for (i, secret) in list(pod, "/spec/imagePullSecrets").iter().enumerate() {
        let secret = text(secret, "/name");
        if !list(account, "/imagePullSecrets").iter().any(|listed| text(listed, "/name") == secret) {
            let why = format!(
                "imagePullSecrets[{i}].name={secret:?} is not allowed because service account {name} does not reference that imagePullSecret"
            );
            return Err(request.forbidden(why));
        }
    }
    Ok(())
}

/// Checks the Secrets in the `env` and `envFrom` of the containers at the JSON pointer `containers`.
fn check_env_secrets(request: &AdmissionAttributes<'_>, account: &Value, name: &str, kind: &str, containers: &str) -> Result<(), Status> {
    for container in list(request.new_object(), containers) {
        let variables = list(container, "/env").iter();
        let variables = variables.map(|env| (format!("envVar {}", text(env, "/name")), text(env, "/valueFrom/secretKeyRef/name")));
        let whole = list(container, "/envFrom").iter().map(|from| ("envFrom".to_owned(), text(from, "/secretRef/name")));
        if let Some((what, secret)) = variables.chain(whole).find(|(_, secret)| !may_mount(account, secret)) {
            let why = format!(
                "{kind} {} with {what} referencing secret.secretName={secret:?} is not allowed because service account {name} does not reference that secret",
                text(container, "/name")
            );
            return Err(request.forbidden(why));
        }
    }
    Ok(())
}

fn may_mount(account: &Value, secret: &str) -> bool {
    secret.is_empty() || list(account, "/secrets").iter().any(|listed| text(listed, "/name") == secret)
}

fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

async fn find(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, name: &str) -> Result<std::sync::Arc<Value>, Status> {
    let namespace = request.namespace;
    let lookup_error = |why: String| request.forbidden(format!("error looking up service account {namespace}/{name}: {why}"));
    let name_errors = tricorn_meta::names::path_segment(name);
    if !name_errors.is_empty() {
        return Err(lookup_error(format!("invalid resource name {name:?}: [{}]", name_errors.join(" "))));
    }
    let found = match cluster.get("", "serviceaccounts", namespace, name).await? {
        Some(account) => Some(account),
        None => cluster.get_fresh("", "serviceaccounts", namespace, name).await?,
    };
    found.ok_or_else(|| lookup_error(format!("serviceaccount {name:?} not found")))
}

/// A mirror pod represents a static pod, which must not depend on API objects.
fn validate_mirror(request: &AdmissionAttributes<'_>) -> Result<(), Status> {
    let pod = request.new_object();
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Err(request.forbidden("a mirror pod may not reference service accounts"));
    }
    let volumes = || pod.pointer("/spec/volumes").and_then(Value::as_array).into_iter().flatten();
    let sources = || volumes().filter_map(|v| v.pointer("/projected/sources").and_then(Value::as_array)).flatten();
    if references_secrets(pod) || volumes().any(|v| v.get("secret").is_some()) || sources().any(|s| s.get("secret").is_some()) {
        return Err(request.forbidden("a mirror pod may not reference secrets"));
    }
    if sources().any(|s| s.get("serviceAccountToken").is_some()) {
        return Err(request.forbidden("a mirror pod may not use ServiceAccountToken volume projections"));
    }
    Ok(())
}

fn mount_token(spec: &mut Map<String, Value>, suffix: fn() -> String) {
    let volumes = spec.get("volumes").and_then(Value::as_array).into_iter().flatten();
    let existing = volumes
        .filter(|v| v.get("projected").is_some())
        .map(|v| text(v, "/name"))
        // Validation rejects a longer name later, but it would be copied into every container first.
        .find(|name| name.starts_with(VOLUME_PREFIX) && name.len() <= 63)
        .map(str::to_owned);
    let has_volume = existing.is_some();
    let volume = existing.unwrap_or_else(|| format!("{VOLUME_PREFIX}{}", suffix()));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            mounted |= mount(container, &volume);
        }
    }
    if mounted && !has_volume {
        let volumes = spec.entry("volumes").or_insert_with(|| json!([]));
        if volumes.is_null() {
            *volumes = json!([]);
        }
        if let Some(volumes) = volumes.as_array_mut() {
            volumes.push(token_volume(&volume));
        }
    }
}

/// Mounts the volume in a container, unless the path is already taken. Returns whether it did.
fn mount(container: &mut Value, volume: &str) -> bool {
    let Some(container) = container.as_object_mut() else { return false };
    let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
    if mounts.is_null() {
        *mounts = json!([]);
    }
    let Some(mounts) = mounts.as_array_mut() else { return false };
    if mounts.iter().any(|m| text(m, "/mountPath") == MOUNT_PATH) {
        return false;
    }
    mounts.push(json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH}));
    true
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ], "defaultMode": 420}})
}
