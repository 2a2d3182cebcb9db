//! Validation tests for pods.
use super::*;

mod containers;
mod resources;
mod scheduling;
mod security;
mod updates;

fn pods() -> Fixture {
    Fixture::new("", "Pod", true, json!({"spec": {"containers": [{"name": "c", "image": "a"}]}}))
}

/// A pod whose one container has these fields too.
fn with(container: Value) -> Value {
    json!({"spec": {"containers": [merged(json!({"name": "c", "image": "a"}), &container)]}})
}

fn init(container: Value) -> Value {
    json!({"spec": {"initContainers": [merged(json!({"name": "i", "image": "a"}), &container)]}})
}

/// A container that restarts when it is resized.
fn restarted(of: fn(Value) -> Value) -> Value {
    of(json!({"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]}))
}

#[test]
fn pod_spec() {
    let spec = |s: Value| json!({"spec": s});
    pods().accepts(&[
        spec(json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"], "searches": [".", "a_b.c."], "options": [{"name": "ndots"}]}})),
        spec(json!({"hostAliases": [{"ip": "1.1.1.1", "hostnames": ["a.b"]}], "readinessGates": [{"conditionType": "a.b/c"}]})),
        spec(json!({"hostnameOverride": "a.b"})),
        spec(json!({"imagePullSecrets": [{}], "schedulingGates": [{"name": "a.b/c"}], "os": {"name": "linux"}})),
    ]);
    pods().rejects(&[
        (spec(json!({"dnsPolicy": "None"})), "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None"),
        (spec(json!({"dnsConfig": {"nameservers": ["1.1.1.1", "1.1.1.2", "1.1.1.3", "1.1.1.4"]}})), "spec.dnsConfig.nameservers: Invalid value: [\"1.1.1.1\",\"1.1.1.2\",\"1.1.1.3\",\"1.1.1.4\"]: must not have more than 3 nameservers"),
        (spec(json!({"dnsConfig": {"searches": ["_a.b_"]}})), "spec.dnsConfig.searches[0]: Invalid value: \"_a.b_\": a lowercase RFC 1123 subdomain"),
        (spec(json!({"dnsConfig": {"searches": ["a b"]}})), "spec.dnsConfig.searches[0]: Invalid value: \"a b\": a lowercase RFC 1123 subdomain"),
        (spec(json!({"dnsConfig": {"options": [{"value": "x"}]}})), "spec.dnsConfig.options[0]: Required value: must not be empty"),
        (spec(json!({"hostAliases": [{"ip": "x"}]})), "spec.hostAliases[0].ip: Invalid value: \"x\": must be a valid IP address"),
        (spec(json!({"readinessGates": [{"conditionType": "a b"}]})), "spec.readinessGates[0].conditionType: Invalid value: \"a b\""),
        (spec(json!({"schedulingGates": [{"name": "a"}, {"name": "a"}]})), "spec.schedulingGates[1]: Duplicate value: \"a\""),
        (spec(json!({"schedulingGates": [{"name": "a"}], "nodeName": "n"})), "spec.nodeName: Forbidden: cannot be set until all schedulingGates have been cleared"),
        (spec(json!({"os": {"name": "beos"}})), "spec.os: Unsupported value: \"beos\": supported values: \"linux\", \"windows\""),
        (spec(json!({"os": {"name": "windows"}, "securityContext": {"runAsUser": 1}})), "spec.securityContext.runAsUser: Forbidden: cannot be set for a windows pod"),
        (spec(json!({"os": {"name": "linux"}, "securityContext": {"windowsOptions": {}}})), "spec.securityContext.windowsOptions: Forbidden: windows options cannot be set for a linux pod"),
        (spec(json!({"securityContext": {"windowsOptions": {"hostProcess": true}}})), "spec.hostNetwork: Invalid value: false: hostNetwork must be true if pod contains any hostProcess containers"),
        (spec(json!({"hostUsers": false, "hostPID": true})), "spec.HostPID: Forbidden: when `hostUsers` is false"),
        (spec(json!({"hostUsers": false, "hostNetwork": true})), "spec.hostNetwork: Forbidden: when `hostUsers` is false"),
        (
            merged(with(json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]})), &spec(json!({"hostUsers": false, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}))),
            "spec.containers[0].volumeDevices: Forbidden: when `hostUsers` is false",
        ),
        (spec(json!({"hostnameOverride": "a", "hostNetwork": true})), "spec.hostnameOverride: Forbidden: may not be specified when hostNetwork is true"),
        (spec(json!({"hostnameOverride": "a".repeat(65)})), "spec.hostnameOverride: Too long: may not be more than 64 bytes"),
        (spec(json!({"hostnameOverride": "A"})), "spec.hostnameOverride: Invalid value: \"A\": a lowercase RFC 1123 subdomain"),
        (spec(json!({"activeDeadlineSeconds": 0})), "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive"),
        (json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "+1"}}}), "metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"+1\": must be a 32bit integer"),
        (json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}}), "metadata.annotations[kubernetes.io/config.mirror]: Invalid value: \"x\": must set spec.nodeName if mirror pod annotation is set"),
    ]);
}

#[test]
fn template_errors_match_upstream() {
    let web = |change: fn(&mut Value)| texts(&validate_create("apps", "Deployment", true, &deployment(change)));
    assert_eq!(web(|d| d["spec"]["template"]["spec"]["containers"][0]["image"] = json!(" web")), Vec::<String>::new());
    let found = web(|d| d["spec"]["template"]["metadata"]["labels"]["a b"] = json!("c"));
    assert!(found[0].starts_with("spec.template.labels: Invalid value: \"a b\""), "{found:?}");
}
