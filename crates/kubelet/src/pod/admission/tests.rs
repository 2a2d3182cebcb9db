use serde_json::{Value, json};

use super::*;

fn check_spec(spec: &Value, node: &NodeFeatures) -> Result<(), Waiting> {
    let annotations = json!({"container.apparmor.security.beta.kubernetes.io/annotated": "localhost/own"});
    let pod: Pod = serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap();
    check_pod(&pod, node.handler(""), node)
}

fn of_pod(context: &Value) -> Value {
    json!({"securityContext": context, "containers": [{"name": "c"}]})
}

fn of_container(field: &str, value: &Value) -> Value {
    json!({"initContainers": [{"name": "c", field: value}]})
}

fn with_sysctl(name: &str, host_namespace: &str) -> Value {
    json!({host_namespace: true, "securityContext": {"sysctls": [{"name": name, "value": "1"}]}})
}

/// A node whose kernel and runtime have everything.
pub(super) fn capable_node() -> NodeFeatures {
    NodeFeatures {
        apparmor: true,
        selinux: true,
        selinux_labels: true,
        supplemental_groups_policy: true,
        image_volumes: true,
        cdi: true,
        handlers: [(String::new(), RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true })].into(),
        allowed_unsafe_sysctls: vec!["net.core.*".into(), "kernel.*".into()],
    }
}

#[test]
fn a_setting_is_rejected_by_name_only_where_it_cannot_be_enforced() {
    let mounts = json!([{"name": "c", "volumeMounts": [{"name": "v"}]}]);
    for (spec, field) in [
        (json!({"hostUsers": false, "containers": [{"name": "c", "securityContext": {"procMount": "Unmasked"}}]}), "spec.hostUsers"),
        (json!({"containers": [{"name": "annotated"}]}), "appArmorProfile"),
        (json!({"containers": mounts, "volumes": [{"name": "v", "image": {}}]}), "spec.volumes{v}.image"),
        (of_pod(&json!({"appArmorProfile": {"type": "RuntimeDefault"}})), "appArmorProfile"),
        (of_pod(&json!({"supplementalGroupsPolicy": "Strict"})), "supplementalGroupsPolicy"),
        (of_pod(&json!({"seLinuxOptions": {"level": "s0"}})), "spec.securityContext.seLinuxOptions"),
        (with_sysctl("net/core/somaxconn", "hostIPC"), "\"net.core.somaxconn\""),
        (with_sysctl("kernel.msgmax", "hostNetwork"), "--allowed-unsafe-sysctls"),
        (of_container("securityContext", &json!({"seLinuxOptions": {"type": "t"}})), "spec.initContainers{c}.securityContext.seLinux"),
        (of_container("volumeMounts", &json!([{"recursiveReadOnly": "Enabled"}])), "recursiveReadOnly"),
    ] {
        let message = check_spec(&spec, &NodeFeatures { selinux: true, ..NodeFeatures::default() }).expect_err(field).message;
        assert!(message.contains(field), "{message}");
        assert_eq!(check_spec(&spec, &capable_node()), Ok(()), "{spec}");
    }
}

#[test]
fn a_setting_that_would_reach_the_host_is_rejected_on_every_node() {
    for (spec, reason, cause) in [
        (json!({"os": {"name": "windows"}}), "PodOSNotSupported", "OS field"),
        (json!({"hostUsers": false, "hostNetwork": true}), UNSUPPORTED, "spec.hostNetwork"),
        (of_container("securityContext", &json!({"procMount": "Unmasked"})), UNSUPPORTED, "procMount"),
        (with_sysctl("net.ipv4.tcp_rmem", "hostNetwork"), "SysctlForbidden", "spec.hostNetwork"),
        (with_sysctl("kernel/shm_rmid_forced", "hostIPC"), "SysctlForbidden", "spec.hostIPC"),
        (with_sysctl("kernel.panic", "hostPID"), "SysctlForbidden", "not namespaced"),
    ] {
        let rejection = check_spec(&spec, &capable_node()).expect_err(cause);
        assert!(rejection.reason == reason && rejection.message.contains(cause), "{rejection:?}");
    }
}

#[test]
fn a_setting_that_asks_nothing_of_the_runtime_is_admitted() {
    for spec in [
        json!({"os": {"name": "linux"}, "hostUsers": true, "resources": {"limits": {"hugepages-2Mi": "4Mi"}}}),
        json!({"containers": [{"name": "c"}], "volumes": [{"name": "unused", "rbd": {}}]}),
        of_pod(&json!({"appArmorProfile": {"type": "Unconfined"}, "supplementalGroupsPolicy": "Merge", "seLinuxOptions": {"level": "s0"}})),
        with_sysctl("kernel/shm_rmid_forced", "hostNetwork"),
        of_container("volumeMounts", &json!([{"recursiveReadOnly": "IfPossible"}])),
    ] {
        assert_eq!(check_spec(&spec, &NodeFeatures::default()), Ok(()), "{spec}");
    }
}

#[test]
fn a_pod_that_is_labelled_for_another_os_is_rejected() {
    let pod: Pod = serde_json::from_value(json!({"metadata": {"labels": {"kubernetes.io/os": "windows"}}})).unwrap();
    assert_eq!(check_os(&pod, &PodSpec::default()).unwrap_err().reason, "PodOSSelectorNodeLabelDoesNotMatch");
}

#[test]
fn only_a_container_with_devices_from_a_claim_needs_cdi() {
    let old = NodeFeatures { cdi: false, ..capable_node() };
    for (claims, node, is_admitted) in
        [(json!([]), &old, true), (json!([{"name": "e"}]), &old, false), (json!([{"name": "e"}]), &capable_node(), true)]
    {
        let spec = json!({"resourceClaims": [{"name": "e"}], "containers": [{"name": "c", "resources": {"claims": claims}}]});
        let pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        assert_eq!(check_pod(&pod, node.handler(""), node).is_ok(), is_admitted, "{claims}");
    }
}

#[test]
fn a_claim_that_is_not_needed_needs_no_cdi() {
    let spec = json!({"resourceClaims": [{"name": "e"}], "containers": [{"name": "c", "resources": {"claims": [{"name": "e"}]}}]});
    let pod = serde_json::from_value(json!({"spec": spec, "status": {"resourceClaimStatuses": [{"name": "e"}]}})).unwrap();
    assert_eq!(check_pod(&pod, RuntimeHandlerFeatures::default(), &NodeFeatures::default()), Ok(()));
}
