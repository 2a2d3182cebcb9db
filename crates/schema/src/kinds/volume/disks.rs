//! Validation of disk and network file system volume sources. Most of these drivers have moved out of Kubernetes, but their fields remain.

use tricorn_meta::{FieldError, names};

use super::{validate_descending_path, validate_host_path, validate_secret_ref};
use crate::validation::{ErrorList, Field};

/// Validates the parts of a source that pods and PersistentVolumes share.
pub(super) fn validate_source(kind: &str, field: &Field<'_>, errors: &mut ErrorList) {
    let need = |keys: &[&str], errors: &mut ErrorList| field.require_fields(keys, errors);
    match kind {
        "hostPath" => validate_host_path(field, errors),
        "gitRepo" => {
            need(&["repository"], errors);
            validate_descending_path(&field.get("directory"), errors);
        }
        "gcePersistentDisk" => validate_partitioned_disk(field, "pdName", "persistentDisk", errors),
        "awsElasticBlockStore" => validate_partitioned_disk(field, "volumeID", "awsElasticBlockStore", errors),
        "nfs" => {
            need(&["server", "path"], errors);
            if !field.get("path").text().starts_with('/') {
                field.get("path").invalid_with_value(field.get("path").text(), "must be an absolute path", errors);
            }
        }
        "iscsi" => validate_iscsi(field, " starting with iqn, eui, or naa", errors),
        "glusterfs" => need(&["endpoints", "path"], errors),
        "flocker" => validate_flocker(field, errors),
        "rbd" => need(&["monitors", "image"], errors),
        "cephfs" => need(&["monitors"], errors),
        "cinder" => {
            need(&["volumeID"], errors);
            validate_secret_ref(&field.get("secretRef"), &["name"], errors);
        }
        "quobyte" => validate_quobyte(field, errors),
        "fc" => validate_fibre_channel(field, errors),
        "flexVolume" => validate_flex(field, errors),
        "azureFile" => need(&["secretName", "shareName"], errors),
        "azureDisk" => validate_azure_disk(field, errors),
        "vsphereVolume" => need(&["volumePath"], errors),
        "photonPersistentDisk" => need(&["pdID"], errors),
        "portworxVolume" => need(&["volumeID"], errors),
        "scaleIO" => need(&["gateway", "system", "volumeName"], errors),
        "storageos" => {
            field.get("volumeName").require_format(names::dns1123_label, errors);
            field.get("volumeNamespace").check_format_if_set(names::dns1123_label, errors);
            validate_secret_ref(&field.get("secretRef"), &["name"], errors);
        }
        _ => {}
    }
}

/// `reported` is the name of the source in upstream's error paths.
fn validate_partitioned_disk(field: &Field<'_>, id: &str, reported: &str, errors: &mut ErrorList) {
    let parent = field.path.as_str().rsplit_once('.').map_or("", |(parent, _)| parent);
    let field = field.with_path(format!("{parent}.{reported}").as_str().into());
    field.get(id).require(errors);
    let partition = field.get("partition");
    if partition.int().is_some_and(|n| !(0..=255).contains(&n)) {
        // Upstream's message says 1, but it accepts 0.
        partition.invalid("must be between 1 and 255, inclusive", errors);
    }
}

/// The error for a volume name and portal that do not fit in an iSCSI interface name.
pub(super) const PORTAL_TOO_LONG: &str =
    "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

/// Whether the volume name and portal together exceed the length limit.
pub(super) fn is_portal_too_long(volume: &str, iscsi: &Field<'_>) -> bool {
    volume.len() + 1 + iscsi.get("targetPortal").text().len() > 64
}

/// `hint` is added to the error for a name with an unknown prefix. Upstream adds it for pods, but not for PersistentVolumes.
pub(super) fn validate_iscsi(field: &Field<'_>, hint: &str, errors: &mut ErrorList) {
    field.get("targetPortal").require(errors);
    let (name, initiator) = (field.get("iqn"), field.get("initiatorName"));
    if name.require(errors) {
        validate_iscsi_name(&name, hint, errors);
    }
    field.get("lun").check_range(0, 255, errors);
    if (field.get("chapAuthDiscovery").flag() || field.get("chapAuthSession").flag()) && !field.get("secretRef").is_set() {
        field.get("secretRef").required("", errors);
    }
    if initiator.is_set() {
        validate_iscsi_name(&initiator.with_path(field.path.child("initiatorname")), hint, errors);
    }
}

fn validate_iscsi_name(field: &Field<'_>, hint: &str, errors: &mut ErrorList) {
    let text = field.text();
    let id = |text: &str, length: usize| text.len() == length && text.bytes().all(|b| b.is_ascii_alphanumeric());
    let good = match text.get(..3) {
        Some("iqn") => text[3..].strip_prefix('.').is_some_and(is_iqn),
        Some("eui") => text[3..].strip_prefix('.').is_some_and(|rest| id(rest, 16)),
        Some("naa") => text[3..].strip_prefix('.').is_some_and(|rest| id(rest, 32)),
        _ => return field.invalid(format!("must be valid format{hint}"), errors),
    };
    if !good {
        field.invalid("must be valid format", errors);
    }
}

/// Whether `text` is an iSCSI qualified name without its `iqn.` prefix, such as `2024-01.com.example:name`.
fn is_iqn(text: &str) -> bool {
    let Some((authority, name)) = text.split_once(':') else { return false };
    let Some((date, domain)) = authority.split_once('.') else { return false };
    let is_dated = date.len() == 7 && date.bytes().enumerate().all(|(i, b)| if i == 4 { b == b'-' } else { b.is_ascii_digit() });
    let is_domain = !domain.is_empty() && domain.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
    is_dated && is_domain && !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || ",;*&$|".contains(c))
}

fn validate_flocker(field: &Field<'_>, errors: &mut ErrorList) {
    let (name, id) = (field.get("datasetName"), field.get("datasetUUID"));
    match (name.is_empty(), id.is_empty()) {
        (true, true) => field.required("one of datasetName and datasetUUID is required", errors),
        (false, false) => field.invalid_with_value("resource", "datasetName and datasetUUID can not be specified simultaneously", errors),
        _ => {}
    }
    if name.text().contains('/') {
        name.invalid("must not contain '/'", errors);
    }
}

fn validate_quobyte(field: &Field<'_>, errors: &mut ErrorList) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = field.get("registry");
    if registry.is_empty() {
        registry.required(PAIRS, errors);
    } else if field.get("tenant").text().len() >= 65 {
        field.get("tenant").required("must be a UUID and may not exceed a length of 64 characters", errors);
    } else {
        let bad = registry.text().split(',').filter(|pair| !pair.contains(':'));
        bad.for_each(|_| registry.invalid(PAIRS, errors));
    }
    field.get("volume").require(errors);
}

fn validate_fibre_channel(field: &Field<'_>, errors: &mut ErrorList) {
    let (targets, ids, lun) = (field.get("targetWWNs"), field.get("wwids"), field.get("lun"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => targets.required("must specify either targetWWNs or wwids, but not both", errors),
        (false, false) => targets.invalid("targetWWNs and wwids can not be specified simultaneously", errors),
        _ => {}
    }
    if !targets.is_empty() {
        if lun.is_set() {
            lun.check_range(0, 255, errors);
        } else {
            lun.required("lun is required if targetWWNs is specified", errors);
        }
    }
}

fn validate_flex(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("driver").require(errors);
    for (key, option) in field.get("options").entries() {
        let space = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if space.ends_with(".kubernetes.io") || space.ends_with(".k8s.io") {
            errors.push(FieldError::invalid(&option.path, key, "kubernetes.io and k8s.io namespaces are reserved"));
        }
    }
}

fn validate_azure_disk(field: &Field<'_>, errors: &mut ErrorList) {
    const MANAGED: &str = "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str = "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
    let (uri, kind) = (field.get("diskURI"), field.get("kind"));
    field.get("diskName").require(errors);
    uri.require(errors);
    field.get("cachingMode").check_one_of_if_set(&["None", "ReadOnly", "ReadWrite"], errors);
    kind.check_one_of_if_set(&["Dedicated", "Managed", "Shared"], errors);
    match kind.text() {
        _ if !kind.is_set() => {}
        "Managed" if !uri.text().starts_with("/subscriptions/") => uri.unsupported(&[MANAGED], errors),
        "Managed" => {}
        _ if !uri.text().starts_with("https://") => uri.unsupported(&[BLOB], errors),
        _ => {}
    }
}
