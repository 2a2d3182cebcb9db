//! Validation of pod and container security contexts.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::{FieldError, names};

use crate::kinds::volume::validate_descending_path;
use crate::validation::{ErrorList, Field};

const ID_MAX: i64 = i32::MAX as i64;

pub(super) fn validate_pod(spec: &Field<'_>, errors: &mut ErrorList) {
    let context = spec.get("securityContext");
    for key in ["fsGroup", "runAsUser", "runAsGroup"] {
        context.get(key).check_range(0, ID_MAX, errors);
    }
    context.get("supplementalGroups").items().for_each(|g| g.check_range(0, ID_MAX, errors));
    if spec.get("shareProcessNamespace").flag() && spec.get("hostPID").flag() {
        spec.get("shareProcessNamespace").invalid("ShareProcessNamespace and HostPID cannot both be enabled", errors);
    }
    validate_sysctls(spec, &context.get("sysctls"), errors);
    context.get("fsGroupChangePolicy").check_one_of_if_set(&["Always", "OnRootMismatch"], errors);
    validate_seccomp(&context.get("seccompProfile"), errors);
    validate_app_armor(&context.get("appArmorProfile"), errors);
    validate_windows_options(&context.get("windowsOptions"), errors);
    context.get("supplementalGroupsPolicy").check_one_of_if_set(&["Merge", "Strict"], errors);
    context.get("seLinuxChangePolicy").check_one_of_if_set(&["MountOption", "Recursive"], errors);
}

pub(super) fn validate_container(field: &Field<'_>, host_users: bool, errors: &mut ErrorList) {
    for key in ["runAsUser", "runAsGroup"] {
        field.get(key).check_range(0, ID_MAX, errors);
    }
    let mount = field.get("procMount");
    if mount.is_set() {
        mount.check_one_of(&["Default", "Unmasked"], errors);
        if host_users && mount.text() == "Unmasked" {
            mount.invalid("`hostUsers` must be false to use `Unmasked`", errors);
        }
    }
    validate_seccomp(&field.get("seccompProfile"), errors);
    if field.get("allowPrivilegeEscalation").value == &Value::Bool(false) {
        if field.get("privileged").flag() {
            field.invalid("cannot set `allowPrivilegeEscalation` to false and `privileged` to true", errors);
        }
        if field.at("capabilities.add").items().any(|c| c.text() == "CAP_SYS_ADMIN") {
            field.invalid("cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN", errors);
        }
    }
    validate_windows_options(&field.get("windowsOptions"), errors);
    validate_app_armor(&field.get("appArmorProfile"), errors);
}

const PROFILES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];

fn validate_seccomp(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.is_set() {
        return;
    }
    let (kind, file) = (field.get("type"), field.get("localhostProfile"));
    match kind.text() {
        "" => kind.required("type is required when seccompProfile is set", errors),
        _ => kind.check_one_of_if_set(&PROFILES, errors),
    }
    match kind.text() {
        "Localhost" if !file.is_set() => file.required("must be set when seccomp type is Localhost", errors),
        "Localhost" => validate_descending_path(&file, errors),
        _ if file.is_set() => {
            field.with_path(file.path).invalid("can only be set when seccomp type is Localhost", errors);
        }
        _ => {}
    }
}

/// The maximum path length on Linux.
const PATH_MAX_BYTES: usize = 4095;

/// Validates an AppArmor profile.
pub(super) fn validate_app_armor(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.is_set() {
        return;
    }
    let (kind, file) = (field.get("type"), field.get("localhostProfile"));
    match kind.text() {
        "" => kind.required("type is required when appArmorProfile is set", errors),
        "Localhost" => {
            let name = file.text();
            if name.trim() != name {
                file.invalid("must not be padded with whitespace", errors);
            } else if name.is_empty() {
                file.required("must be set when AppArmor type is Localhost", errors);
            }
            file.check_max_bytes(PATH_MAX_BYTES, errors);
        }
        "RuntimeDefault" | "Unconfined" if file.is_set() => {
            file.invalid("can only be set when AppArmor type is Localhost", errors);
        }
        _ => kind.check_one_of_if_set(&PROFILES, errors),
    }
}

const SYSCTL_MAX_BYTES: usize = 253;
const SYSCTL: &str =
    "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";

fn validate_sysctls(spec: &Field<'_>, list: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for sysctl in list.items() {
        let name = sysctl.get("name");
        if name.require(errors) {
            if is_sysctl(name.text()) {
                name.check_unique(&mut seen, errors);
            } else {
                name.invalid(SYSCTL, errors);
            }
        }
        let dotted = name.text().replace('/', ".");
        let of_ipc = ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|p| dotted.starts_with(p)) || dotted == "kernel.sem";
        if spec.get("hostNetwork").flag() && dotted.starts_with("net.") {
            name.invalid("may not be specified when 'hostNetwork' is true", errors);
        } else if spec.get("hostIPC").flag() && of_ipc {
            name.invalid("may not be specified when 'hostIPC' is true", errors);
        }
    }
}

fn is_sysctl(name: &str) -> bool {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let part = |part: &str| {
        let bytes = part.as_bytes();
        matches!((bytes.first(), bytes.last()), (Some(a), Some(z)) if inner(*a) && inner(*z))
            && bytes.iter().all(|b| inner(*b) || b"-_".contains(b))
    };
    name.len() <= SYSCTL_MAX_BYTES && name.split(['.', '/']).all(part)
}

const CREDENTIAL_MAX_KIB: usize = 64;

fn validate_windows_options(field: &Field<'_>, errors: &mut ErrorList) {
    let (name, credential, user) = (field.get("gmsaCredentialSpecName"), field.get("gmsaCredentialSpec"), field.get("runAsUserName"));
    if name.is_set() {
        name.check_format(names::dns1123_subdomain, errors);
    }
    if credential.is_set() && credential.is_empty() {
        credential.invalid("gmsaCredentialSpec cannot be an empty string", errors);
    } else if credential.text().len() > CREDENTIAL_MAX_KIB * 1024 {
        credential.invalid(format!("gmsaCredentialSpec size must be under {CREDENTIAL_MAX_KIB} KiB"), errors);
    }
    if user.is_set() {
        user_name_errors(user.text()).into_iter().for_each(|problem| errors.push(FieldError::invalid(&user.path, user.text(), problem)));
    }
}

const DOMAIN_MAX_CHARS: usize = 256;
const USER_MAX_CHARS: usize = 104;

/// Validates a Windows user name, `DOMAIN\user`.
fn user_name_errors(text: &str) -> Vec<String> {
    let one = |message: &str| vec![format!("runAsUserName{message}")];
    if text.is_empty() {
        return one(" cannot be an empty string");
    }
    if text.chars().any(|c| c.is_ascii_control()) {
        return one(" cannot contain control characters");
    }
    let parts: Vec<&str> = text.split('\\').collect();
    let (domain, user) = match parts[..] {
        [user] => (None, user),
        [domain, user] => (Some(domain), user),
        _ => return one(" cannot contain more than one backslash"),
    };
    let mut problems = Vec::new();
    if domain.is_some_and(|d| d.len() >= DOMAIN_MAX_CHARS) {
        problems.extend(one(&format!("'s Domain length must be under {DOMAIN_MAX_CHARS} characters")));
    }
    if domain.is_some_and(|d| !is_domain(d)) {
        problems.extend(one("'s Domain doesn't match the NetBios nor the DNS format"));
    }
    if user.is_empty() {
        problems.extend(one("'s User cannot be empty"));
    } else if user.len() > USER_MAX_CHARS {
        problems.extend(one(&format!("'s User length must not be longer than {USER_MAX_CHARS} characters")));
    }
    if !user.is_empty() && user.chars().all(|c| matches!(c, '.' | ' ')) {
        problems.extend(one("'s User cannot contain only periods or spaces"));
    }
    if user.contains(['"', '/', '\\', ':', ';', '|', '=', ',', '+', '*', '?', '<', '>', '@', '[', ']']) {
        problems.extend(one("'s User cannot contain the following characters: \"/\\:;|=,+*?<>@[]"));
    }
    problems
}

fn is_domain(domain: &str) -> bool {
    let net_bios = !domain.is_empty()
        && domain.chars().count() <= 15
        && !domain.starts_with('.')
        && !domain.contains(['\\', '/', ':', '*', '?', '"', '<', '>', '|']);
    net_bios || domain.split('.').all(|label| names::dns1123_label(&label.to_ascii_lowercase()).is_empty())
}
