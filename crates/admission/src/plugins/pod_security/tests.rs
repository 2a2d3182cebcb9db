#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;

fn message(spec: Value, level: Level) -> Option<String> {
    describe_violations(&json!({"spec": spec}), "", Policy { level, minor: None })
}

#[test]
fn a_plain_pod_is_baseline_but_not_restricted() {
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    assert_eq!(message(spec.clone(), Level::Privileged), None);
    assert_eq!(message(spec.clone(), Level::Baseline), None);
    assert_eq!(
        message(spec, Level::Restricted).unwrap(),
        "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), \
         unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]), \
         runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
}

#[test]
fn a_hardened_pod_is_restricted() {
    let spec = json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
        "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{"name": "c", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}}]});
    assert_eq!(message(spec, Level::Restricted), None);
}

#[test]
fn baseline_violations_name_the_offending_fields() {
    let container = |context: Value| json!({"containers": [{"name": "c", "securityContext": context}]});
    let cases = [
        (container(json!({"privileged": true})), "privileged (container \"c\" must not set securityContext.privileged=true)"),
        (json!({"hostNetwork": true, "hostPID": true, "containers": []}), "host namespaces (hostNetwork=true, hostPID=true)"),
        (json!({"volumes": [{"name": "a", "hostPath": {}}, {"name": "b", "hostPath": {}}]}), "hostPath volumes (volumes \"a\", \"b\")"),
        (json!({"containers": [{"name": "c", "ports": [{"hostPort": 80}]}]}), "hostPort (container \"c\" uses hostPort 80)"),
        (
            container(json!({"capabilities": {"add": ["NET_RAW", "CHOWN"]}})),
            "non-default capabilities (container \"c\" must not include \"NET_RAW\" in securityContext.capabilities.add)",
        ),
        (container(json!({"procMount": "Unmasked"})), "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")"),
        (
            json!({"securityContext": {"seccompProfile": {"type": "Unconfined"}}}),
            "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
        ),
        (json!({"securityContext": {"sysctls": [{"name": "kernel.msgmax"}]}}), "forbidden sysctls (kernel.msgmax)"),
    ];
    for (spec, want) in cases {
        assert_eq!(message(spec, Level::Baseline).as_deref(), Some(want));
    }
}

#[test]
fn an_unknown_level_is_the_strictest() {
    assert_eq!(Level::parse("basline"), Level::Restricted);
}

#[test]
fn a_user_namespace_allows_root_and_at_the_baseline_level_an_unmasked_proc() {
    let containers = json!([{"name": "c", "securityContext": {"runAsUser": 0, "procMount": "Unmasked"}}]);
    for (host_users, level, minor, expected) in [
        (false, Level::Baseline, None, [0, 0, 0]),
        (false, Level::Restricted, Some(35), [1, 0, 0]),
        (false, Level::Baseline, Some(34), [1, 0, 0]),
        (false, Level::Restricted, Some(34), [1, 1, 1]),
        (true, Level::Baseline, None, [1, 0, 0]),
        (true, Level::Restricted, None, [1, 1, 1]),
    ] {
        let pod = json!({"spec": {"hostUsers": host_users, "containers": containers}});
        let message = describe_violations(&pod, "", Policy { level, minor }).unwrap_or_default();
        let counts = ["procMount (", "runAsUser=0 (", "runAsNonRoot != true ("].map(|reason| message.matches(reason).count());
        assert_eq!(counts, expected, "{host_users} {level:?} {minor:?}: {message}");
    }
}
