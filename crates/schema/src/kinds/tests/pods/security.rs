//! Validation tests for the security settings of a pod.
use super::*;

#[test]
fn security() {
    let pod = |s: Value| json!({"spec": {"securityContext": s}});
    let one = |s: Value| with(json!({"securityContext": s}));
    pods().accepts(&[
        pod(json!({"sysctls": [{"name": "net.ipv4.ip_local_port_range", "value": "1 2"}, {"name": "kernel/shm_rmid_forced", "value": "1"}]})),
        pod(json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b"}, "appArmorProfile": {"type": "RuntimeDefault"}})),
        merged(one(json!({"procMount": "Unmasked"})), &json!({"spec": {"hostUsers": false}})),
    ]);
    pods().rejects(&[
        (pod(json!({"runAsUser": -1})), "spec.securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive"),
        (pod(json!({"sysctls": [{"name": "a b", "value": "1"}]})), "spec.securityContext.sysctls[0].name: Invalid value: \"a b\": must have at most 253 characters and match regex"),
        (pod(json!({"sysctls": [{"name": "a"}, {"name": "a"}]})), "spec.securityContext.sysctls[1].name: Duplicate value: \"a\""),
        (merged(pod(json!({"sysctls": [{"name": "net.a"}]})), &json!({"spec": {"hostNetwork": true}})), "spec.securityContext.sysctls[0].name: Invalid value: \"net.a\": may not be specified when 'hostNetwork' is true"),
        (pod(json!({"seccompProfile": {}})), "spec.securityContext.seccompProfile.type: Required value: type is required when seccompProfile is set"),
        (pod(json!({"seccompProfile": {"type": "Localhost"}})), "spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost"),
        (pod(json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": " a"}})), "spec.securityContext.appArmorProfile.localhostProfile: Invalid value: \" a\": must not be padded with whitespace"),
        (pod(json!({"fsGroupChangePolicy": "x"})), "spec.securityContext.fsGroupChangePolicy: Unsupported value: \"x\": supported values: \"Always\", \"OnRootMismatch\""),
        (pod(json!({"windowsOptions": {"runAsUserName": "a\\b\\c"}})), "spec.securityContext.windowsOptions.runAsUserName: Invalid value: \"a\\\\b\\\\c\": runAsUserName cannot contain more than one backslash"),
        (one(json!({"procMount": "Unmasked"})), "spec.containers[0].securityContext.procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`"),
        (one(json!({"allowPrivilegeEscalation": false, "privileged": true})), "spec.containers[0].securityContext: Invalid value: {\"allowPrivilegeEscalation\":false,\"privileged\":true}: cannot set `allowPrivilegeEscalation` to false and `privileged` to true"),
        (merged(json!({"spec": {"shareProcessNamespace": true, "hostPID": true}}), &pod(json!({}))), "spec.shareProcessNamespace: Invalid value: true: ShareProcessNamespace and HostPID cannot both be enabled"),
    ]);
}

#[test]
fn seccomp_and_app_armor_annotations() {
    const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/c";
    const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
    let annotated = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    let confined = |profile: Value| json!({"spec": {"securityContext": {"seccompProfile": profile}}});
    for (value, profile) in [
        ("runtime/default", json!({"type": "RuntimeDefault"})),
        ("localhost/a", json!({"type": "Localhost", "localhostProfile": "a"})),
        ("localhost/", Value::Null),
    ] {
        let pod = pods().prepared(&annotated(APP_ARMOR, value));
        assert_eq!(pod["spec"]["containers"][0]["securityContext"]["appArmorProfile"], profile, "{value}");
    }
    pods().accepts(&[
        annotated(APP_ARMOR, "unconfined"),
        annotated(SECCOMP, "localhost/a/b"),
        merged(annotated(SECCOMP, "docker/default"), &confined(json!({"type": "RuntimeDefault"}))),
    ]);
    pods().rejects(&[
        (
            annotated("container.apparmor.security.beta.kubernetes.io/z", "unconfined"),
            "metadata.annotations[container.apparmor.security.beta.kubernetes.io/z]: Invalid value: \"z\": container not found",
        ),
        (
            annotated(APP_ARMOR, "x"),
            "metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: Invalid value: \"x\": invalid AppArmor profile name: \"x\"",
        ),
        (
            merged(annotated(APP_ARMOR, "unconfined"), &with(json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}}))),
            "spec.containers[0].securityContext.appArmorProfile.type: Forbidden: apparmor type in annotation and field must match",
        ),
        (
            annotated(SECCOMP, "x"),
            "metadata.annotations.seccomp.security.alpha.kubernetes.io/pod: Invalid value: \"x\": must be a valid seccomp profile",
        ),
        (
            merged(annotated(SECCOMP, "localhost/a"), &confined(json!({"type": "Localhost", "localhostProfile": "b"}))),
            "spec.securityContext.seccompProfile.localhostProfile: Forbidden: seccomp profile in annotation and field must match",
        ),
    ]);
    pods().check_updates(
        None,
        &[
            (
                annotated(APP_ARMOR, "unconfined"),
                annotated(APP_ARMOR, "runtime/default"),
                "metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: Forbidden: may not remove or update AppArmor annotations",
            ),
            (
                json!({}),
                annotated(APP_ARMOR, "unconfined"),
                "metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: Forbidden: may not add AppArmor annotations",
            ),
        ],
    );
}
