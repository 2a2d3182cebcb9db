//! Validation of fields that depend on the pod's operating system.

use super::all_containers;
use crate::validation::{ErrorList, Field};

/// Validates `spec.os`, and forbids the fields that this operating system does not support.
pub(super) fn validate_os(spec: &Field<'_>, errors: &mut ErrorList) {
    let os = spec.get("os");
    if !os.is_set() {
        return;
    }
    match os.get("name").text() {
        "" => os.get("name").required("", errors),
        "linux" => validate_linux(spec, errors),
        "windows" => validate_windows(spec, errors),
        _ => os.get("name").with_path(os.path).unsupported(&["linux", "windows"], errors),
    }
}

fn validate_linux(spec: &Field<'_>, errors: &mut ErrorList) {
    let contexts = std::iter::once(spec.get("securityContext")).chain(all_containers(spec).map(|c| c.get("securityContext")));
    for options in contexts.map(|c| c.get("windowsOptions")).filter(Field::is_set) {
        options.forbidden("windows options cannot be set for a linux pod", errors);
    }
}

fn validate_windows(spec: &Field<'_>, errors: &mut ErrorList) {
    const LINUX_POD_FIELDS: [&str; 12] = [
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "fsGroup",
        "fsGroupChangePolicy",
        "sysctls",
        "runAsUser",
        "runAsGroup",
        "supplementalGroups",
        "supplementalGroupsPolicy",
        "seLinuxChangePolicy",
        "procMount",
    ];
    const LINUX_CONTAINER_FIELDS: [&str; 10] = [
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "capabilities",
        "readOnlyRootFilesystem",
        "privileged",
        "allowPrivilegeEscalation",
        "procMount",
        "runAsUser",
        "runAsGroup",
    ];
    let no = |field: Field<'_>, errors: &mut ErrorList| {
        if field.is_set() {
            field.forbidden("cannot be set for a windows pod", errors);
        }
    };
    LINUX_POD_FIELDS.iter().for_each(|key| no(spec.get("securityContext").get(key), errors));
    for key in ["hostUsers", "shareProcessNamespace"] {
        no(spec.get(key), errors);
    }
    for key in ["hostPID", "hostIPC"] {
        if spec.get(key).flag() {
            no(spec.get(key), errors);
        }
    }
    for context in all_containers(spec).map(|c| c.get("securityContext")) {
        LINUX_CONTAINER_FIELDS.iter().for_each(|key| no(context.get(key), errors));
    }
}

/// Either all containers of a pod are HostProcess containers or none, and they require `hostNetwork`.
pub(super) fn validate_host_process(spec: &Field<'_>, errors: &mut ErrorList) {
    const HOST_PROCESS: &str = "securityContext.windowsOptions.hostProcess";
    let pod = spec.at(HOST_PROCESS).value.as_bool();
    let (mut count, mut host_process_count) = (0, 0);
    for container in all_containers(spec) {
        let own = container.at(HOST_PROCESS);
        count += 1;
        host_process_count += usize::from(own.value.as_bool().or(pod).unwrap_or(false));
        if let (Some(pod), Some(container)) = (pod, own.value.as_bool())
            && pod != container
        {
            own.invalid(format!("pod hostProcess value must be identical if both are specified, was {pod}"), errors);
        }
    }
    if host_process_count == 0 {
        return;
    }
    if host_process_count != count {
        spec.invalid_with_value(
            "",
            "If pod contains any hostProcess containers then all containers must be HostProcess containers",
            errors,
        );
    }
    if !spec.get("hostNetwork").flag() {
        spec.get("hostNetwork").invalid_with_value(false, "hostNetwork must be true if pod contains any hostProcess containers", errors);
    }
}
