//! Validation tests for pods.
use super::*;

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
fn containers() {
    pods().accepts(&[
        with(json!({"ports": [{"name": "http", "containerPort": 80, "hostPort": 80}, {"containerPort": 80, "protocol": "UDP", "hostPort": 80}]})),
        with(json!({"resources": {"limits": {"cpu": "1", "example.com/gpu": 1, "hugepages-2Mi": "4Mi"}}})),
        with(json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]})),
        init(json!({"restartPolicy": "Always", "readinessProbe": {"exec": {"command": ["a"]}}})),
        with(json!({"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}]})),
        with(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 5}}}})),
    ]);
    pods().rejects(&[
        (with(json!({"image": " a"})), "spec.containers[0].image: Invalid value: \" a\": must not have leading or trailing whitespace"),
        (
            with(json!({"terminationMessagePolicy": "x"})),
            "spec.containers[0].terminationMessagePolicy: Unsupported value: \"x\": supported values: \"File\", \"FallbackToLogsOnError\"",
        ),
        (with(json!({"ports": [{"containerPort": 0}]})), "spec.containers[0].ports[0].containerPort: Required value"),
        (
            with(json!({"ports": [{"containerPort": 1, "name": "a--b"}]})),
            "spec.containers[0].ports[0].name: Invalid value: \"a--b\": must not contain consecutive hyphens",
        ),
        (
            with(json!({"ports": [{"containerPort": 1, "hostPort": 1}, {"containerPort": 2, "hostPort": 1}]})),
            "spec.containers[0].ports[1].hostPort: Duplicate value: \"TCP//1\"",
        ),
        (
            merged(with(json!({"ports": [{"containerPort": 1, "hostPort": 2}]})), &json!({"spec": {"hostNetwork": true}})),
            "spec.containers[0].ports[0].hostPort: Invalid value: 2: must match `containerPort` when `hostNetwork` is true",
        ),
        (
            init(json!({"livenessProbe": {"exec": {"command": ["a"]}}})),
            "spec.initContainers[0].livenessProbe: Forbidden: may not be set for init containers without restartPolicy=Always",
        ),
        (init(json!({"name": "c"})), "spec.initContainers[0].name: Duplicate value: \"c\""),
        (
            with(json!({"restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}}]})),
            "spec.containers[0].restartPolicy: Required value",
        ),
        (
            with(json!({"resizePolicy": [{"resourceName": "disk", "restartPolicy": "NotRequired"}]})),
            "spec.containers[0].resizePolicy: Unsupported value: \"disk\": supported values: \"cpu\", \"memory\"",
        ),
        (
            merged(restarted(with), &json!({"spec": {"restartPolicy": "Never"}})),
            "spec.containers[0].resizePolicy: Invalid value: \"RestartContainer\": must be 'NotRequired' when pod `restartPolicy` is 'Never'",
        ),
        (
            restarted(init),
            "spec.initContainers[0].resizePolicy[0].restartPolicy: Invalid value: \"RestartContainer\": must not be set to 'RestartContainer'",
        ),
        (
            with(json!({"restartPolicy": "Never", "restartPolicyRules": [{"exitCodes": {"operator": "In", "values": [1]}}]})),
            "spec.containers[0].restartPolicyRules[0].action: Unsupported value: \"\": supported values: \"Restart\", \"RestartAllContainers\"",
        ),
        (
            json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a"}]}}),
            "spec.ephemeralContainers: Forbidden: cannot be set on create",
        ),
        (
            json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a", "targetContainerName": "z"}]}}),
            "spec.ephemeralContainers[0].targetContainerName: Not found: \"z\"",
        ),
        (
            json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a", "ports": [{"containerPort": 1}]}]}}),
            "spec.ephemeralContainers[0].ports: Forbidden: cannot be set for an Ephemeral Container",
        ),
    ]);
}

#[test]
fn probes_and_hooks() {
    let probe = |p: Value| with(json!({"readinessProbe": p}));
    pods().accepts(&[
        probe(json!({"httpGet": {"port": "http", "httpHeaders": [{"name": "X-A", "value": "b"}]}})),
        probe(json!({"grpc": {"port": 1}, "successThreshold": 3})),
        with(json!({"livenessProbe": {"tcpSocket": {"port": 1}, "terminationGracePeriodSeconds": 5}})),
    ]);
    pods().rejects(&[
        (with(json!({"livenessProbe": {"tcpSocket": {"port": 1}, "successThreshold": 2}})), "spec.containers[0].livenessProbe.successThreshold: Invalid value: 2: must be 1"),
        (probe(json!({"exec": {"command": ["a"]}, "terminationGracePeriodSeconds": 5})), "spec.containers[0].readinessProbe.terminationGracePeriodSeconds: Invalid value: 5: must not be set for readinessProbes"),
        (probe(json!({"exec": {}})), "spec.containers[0].readinessProbe.exec.command: Required value"),
        (probe(json!({"exec": {"command": ["a"]}, "tcpSocket": {"port": 1}})), "spec.containers[0].readinessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type"),
        (probe(json!({"httpGet": {"port": 0}})), "spec.containers[0].readinessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive"),
        (probe(json!({"httpGet": {"port": 1, "scheme": "ftp"}})), "spec.containers[0].readinessProbe.httpGet.scheme: Unsupported value: \"ftp\": supported values: \"HTTP\", \"HTTPS\""),
        (probe(json!({"httpGet": {"port": 1, "httpHeaders": [{"name": "a b"}]}})), "spec.containers[0].readinessProbe.httpGet.httpHeaders: Invalid value: \"a b\": a valid HTTP header must consist of"),
        (with(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}})), "spec.containers[0].lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)"),
    ]);
}

#[test]
fn environment() {
    let env = |source: Value| with(json!({"env": [{"name": "A", "valueFrom": source}]}));
    pods().accepts(&[
        env(json!({"fieldRef": {"fieldPath": "metadata.labels['app']"}})),
        env(json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": "1m"}})),
        env(json!({"configMapKeyRef": {"name": "m", "key": "k"}})),
        with(json!({"envFrom": [{"prefix": "A_", "secretRef": {"name": "s"}}]})),
        merged(
            env(json!({"fileKeyRef": {"volumeName": "v", "path": "a/b", "key": "K"}})),
            &json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}}),
        ),
    ]);
    pods().rejects(&[
        (with(json!({"env": [{"name": "A=B"}]})), "spec.containers[0].env[0].name: Invalid value: \"A=B\": a valid environment variable name"),
        (env(json!({})), "spec.containers[0].env[0].valueFrom: Invalid value: \"\": must specify one of"),
        (with(json!({"env": [{"name": "A", "value": "x", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]})), "spec.containers[0].env[0].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty"),
        (env(json!({"fieldRef": {"fieldPath": "metadata.labels"}})), "spec.containers[0].env[0].valueFrom.fieldRef.fieldPath: Unsupported value: \"metadata.labels\": supported values: \"metadata.name\""),
        (env(json!({"fieldRef": {"fieldPath": "spec.x"}})), "spec.containers[0].env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.x\": error converting fieldPath: field label not supported: spec.x"),
        (env(json!({"fieldRef": {"fieldPath": "spec.x['a']"}})), "spec.containers[0].env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.x['a']\": error converting fieldPath: field label does not support subscript"),
        (env(json!({"fieldRef": {"fieldPath": "metadata.labels['a b']"}})), "spec.containers[0].env[0].valueFrom.fieldRef: Invalid value: \"a b\": name part must consist of"),
        (env(json!({"resourceFieldRef": {"resource": "limits.disk"}})), "spec.containers[0].env[0].valueFrom.resourceFieldRef.resource: Unsupported value: \"limits.disk\": supported values: \"limits.cpu\", \"limits.ephemeral-storage\""),
        (env(json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}})), "spec.containers[0].env[0].valueFrom.resourceFieldRef.divisor: Invalid value: \"limits.cpu\": only divisor's values 1m and 1 are supported"),
        (env(json!({"secretKeyRef": {"name": "s"}})), "spec.containers[0].env[0].valueFrom.secretKeyRef.key: Required value"),
        (env(json!({"fileKeyRef": {"volumeName": "v", "path": "a", "key": "K"}})), "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName: Not found: \"v\""),
        (
            merged(env(json!({"fileKeyRef": {"volumeName": "v", "path": "a", "key": "K"}})), &json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": "s"}}]}})),
            "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName: Invalid value: \"v\": referenced volume must be of type emptyDir",
        ),
        (with(json!({"envFrom": [{"configMapRef": {"name": "A"}}]})), "spec.containers[0].envFrom[0].configMapRef.name: Invalid value: \"A\": a lowercase RFC 1123 subdomain"),
        (with(json!({"envFrom": [{}]})), "spec.containers[0].envFrom: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`"),
    ]);
}

#[test]
fn resources() {
    let with_resources = |r: Value| with(json!({"resources": r}));
    pods().accepts(&[json!({"spec": {"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "3"}}, "overhead": {"cpu": "1"}}})]);
    pods().rejects(&[
        (with_resources(json!({"limits": {"pods": 1}})), "spec.containers[0].resources.limits[pods]: Invalid value: \"pods\": must be a standard resource for containers"),
        (with_resources(json!({"limits": {"tea": 1}})), "spec.containers[0].resources.limits[tea]: Invalid value: \"tea\": must be a standard resource type or fully qualified"),
        (with_resources(json!({"limits": {"requests.a.b/c": 1}})), "spec.containers[0].resources.limits[requests.a.b/c]: Invalid value: \"requests.a.b/c\": doesn't follow extended resource name standard"),
        (with_resources(json!({"requests": {"a.b/c": 1}})), "spec.containers[0].resources.limits: Required value: Limit must be set for non overcommitable resources"),
        (with_resources(json!({"requests": {"a.b/c": 1}, "limits": {"a.b/c": 2}})), "spec.containers[0].resources.requests: Invalid value: \"1\": must be equal to a.b/c limit of 2"),
        (with_resources(json!({"limits": {"a.b/c": "1500m"}})), "spec.containers[0].resources.limits[a.b/c]: Invalid value: \"1500m\": must be an integer"),
        (with_resources(json!({"limits": {"cpu": "-1"}})), "spec.containers[0].resources.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"),
        (with_resources(json!({"limits": {"hugepages-2Mi": "2Mi"}})), "spec.containers[0].resources: Forbidden: HugePages require cpu or memory"),
        (with_resources(json!({"limits": {"cpu": "1", "hugepages-2Mi": "3Mi"}})), "spec.containers[0].resources.limits[hugepages-2Mi]: Invalid value: \"3Mi\": 3Mi is not positive integer multiple of hugepages-2Mi"),
        (with_resources(json!({"claims": [{"name": "g"}]})), "spec.containers[0].resources.claims[0]: Not found: \"g\": must be one of the names in pod.spec.resourceClaims which is empty"),
        (json!({"spec": {"resourceClaims": [{"name": "g"}]}}), "spec.resourceClaims[0]: Invalid value: {\"name\":\"g\"}: must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"),
        (json!({"spec": {"resources": {"limits": {"a.b/c": 1}}}}), "spec.resources.limits[a.b/c]: Unsupported value: \"a.b/c\": supported values: \"cpu\", \"hugepages-\", \"memory\""),
        (merged(with_resources(json!({"requests": {"cpu": "3"}})), &json!({"spec": {"resources": {"requests": {"cpu": "2"}}}})), "spec.resources.requests[cpu]: Invalid value: \"2\": must be greater than or equal to aggregate container requests of 3"),
        (json!({"spec": {"overhead": {"tea": 1}}}), "spec.overhead.limits[tea]: Invalid value: \"tea\""),
        (json!({"spec": {"os": {"name": "windows"}, "resources": {"limits": {"cpu": "1"}}}}), "spec.resources: Forbidden: may not be set for a windows pod"),
        (
            merged(with_resources(json!({"limits": {"cpu": "1", "hugepages-2Mi": "4Mi"}})), &json!({"spec": {"resources": {"limits": {"cpu": "1", "hugepages-2Mi": "2Mi"}}}})),
            "spec.resources.limits[hugepages-2Mi]: Invalid value: \"2Mi\": must be greater than or equal to aggregate container limits of",
        ),
    ]);
}

#[test]
fn pod_level_resources_are_completed() {
    let huge = json!({"requests": {"cpu": "1"}, "limits": {"hugepages-2Mi": "4Mi"}});
    let limited = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
    // The resources of the two containers, those given for the pod, and the result.
    for (first, second, given, expected) in [
        (
            &huge,
            &huge,
            json!({"limits": {"cpu": "3", "memory": "1Gi"}}),
            json!({"limits": {"cpu": "3", "memory": "1Gi", "hugepages-2Mi": "8Mi"}, "requests": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "8Mi"}}),
        ),
        (
            &limited,
            &limited,
            json!({"requests": {"cpu": "5"}}),
            json!({"requests": {"cpu": "5", "memory": "2Gi"}, "limits": {"cpu": "5", "memory": "2Gi"}}),
        ),
        (&limited, &json!({}), json!({"requests": {"cpu": "5"}}), json!({"requests": {"cpu": "5", "memory": "1Gi"}})),
        (&limited, &limited, json!({}), json!({})),
    ] {
        let container = |name: &str, resources: &Value| json!({"name": name, "image": "a:1", "resources": resources});
        let pod = pods().prepared(&json!({"spec": {"resources": given, "containers": [container("a", first), container("b", second)]}}));
        assert_eq!(pod["spec"]["resources"], expected);
    }
}

#[test]
fn an_update_keeps_pod_level_resources_and_claim_statuses_that_it_omits() {
    let mut old = pods().prepared(&json!({"spec": {"resources": {"limits": {"cpu": "1"}}}}));
    old["status"]["resourceClaimStatuses"] = json!([{"name": "gpu", "resourceClaimName": "a-gpu"}]);
    for subresource in [None, Some("resize"), Some("status")] {
        let mut new = pods().prepared(&json!({}));
        prepare_for_update("", "Pod", &mut new, &old, subresource);
        assert_eq!(new["spec"]["resources"], old["spec"]["resources"], "{subresource:?}");
        assert_eq!(new["status"]["resourceClaimStatuses"], old["status"]["resourceClaimStatuses"], "{subresource:?}");
    }
}

#[test]
fn pod_level_resources_decide_the_qos_class() {
    for (whole, class) in [
        (json!({"requests": {"cpu": "2"}, "limits": {"cpu": "2", "memory": "1Gi"}}), "Guaranteed"),
        (json!({"limits": {"cpu": "2", "memory": "1Gi"}}), "Burstable"),
        (json!({}), "Burstable"),
    ] {
        let pod = pods().prepared(&merged(with(json!({"resources": {"requests": {"cpu": "1"}}})), &json!({"spec": {"resources": whole}})));
        assert_eq!(pod["status"]["qosClass"], class, "{whole}");
    }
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
fn scheduling() {
    let spec = |s: Value| json!({"spec": s});
    let node = |term: Value| json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}}});
    let near = |term: Value| json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}});
    let spread = |c: Value| json!({"spec": {"topologySpreadConstraints": [merged(json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}), &c)]}});
    const NODE: &str = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]";
    const NEAR: &str = "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0]";
    pods().accepts(&[
        node(json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]})),
        node(json!({})),
        near(json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["a"], "mismatchLabelKeys": ["b"]})),
        spread(json!({"minDomains": 2, "labelSelector": {"matchLabels": {"a": "b"}}, "matchLabelKeys": ["c"]})),
        spec(json!({"tolerations": [{"operator": "Exists"}, {"key": "a", "effect": "NoExecute", "tolerationSeconds": 5}]})),
    ]);
    pods().rejects(&[
        (spec(json!({"tolerations": [{"key": "a", "value": "b c"}]})), "spec.tolerations[0].operator: Invalid value: \"b c\": a valid label must be"),
        (spec(json!({"tolerations": [{"key": "a", "effect": "x"}]})), "spec.tolerations[0].effect: Unsupported value: \"x\": supported values: \"NoSchedule\", \"PreferNoSchedule\", \"NoExecute\""),
        (node(json!({"matchFields": [{"key": "spec.x", "operator": "In", "values": ["n"]}]})), &format!("{NODE}.matchFields[0].key: Invalid value: \"spec.x\": not a valid field selector key")),
        (node(json!({"matchFields": [{"key": "metadata.name", "operator": "Exists"}]})), &format!("{NODE}.matchFields[0].operator: Invalid value: \"Exists\": not a valid selector operator")),
        (node(json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["b c"]}]})), &format!("{NODE}.matchExpressions[0].values[0]: Invalid value: \"b c\": a valid label must be")),
        (near(json!({"topologyKey": ""})), &format!("{NEAR}.topologyKey: Required value: can not be empty")),
        (near(json!({"topologyKey": "z", "namespaces": ["A"]})), &format!("{NEAR}.namespace: Invalid value: \"A\"")),
        (near(json!({"topologyKey": "z", "matchLabelKeys": ["a"]})), &format!("{NEAR}.matchLabelKeys: Forbidden: must not be specified when labelSelector is not set")),
        (near(json!({"topologyKey": "z", "labelSelector": {}, "matchLabelKeys": ["a"], "mismatchLabelKeys": ["a"]})), &format!("{NEAR}.matchLabelKeys[0]: Invalid value: \"a\": exists in both matchLabelKeys and mismatchLabelKeys")),
        (
            merged(spread(json!({"labelSelector": {"matchLabels": {"a": "b"}}, "matchLabelKeys": ["a"]})), &json!({"metadata": {"labels": {"a": "b"}}})),
            "spec.topologySpreadConstraints[0][0]: Invalid value: \"a\": exists in both matchLabelKeys and labelSelector",
        ),
        (spread(json!({"maxSkew": 0})), "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero"),
        (spread(json!({"whenUnsatisfiable": "ScheduleAnyway", "minDomains": 1})), "spec.topologySpreadConstraints[0].minDomains: Invalid value: 1: can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway"),
        (spec(json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}, {"maxSkew": 2, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}]})), "spec.topologySpreadConstraints[0].{topologyKey, whenUnsatisfiable}: Duplicate value: \"{z, DoNotSchedule}\""),
    ]);
}

#[test]
fn gated_pod_has_the_scheduling_gated_condition() {
    let since = json!("2026-01-01T00:00:00Z");
    let held = pods().prepared(&json!({"metadata": {"creationTimestamp": since}, "spec": {"schedulingGates": [{"name": "g"}]}}));
    let condition = &held["status"]["conditions"][0];
    assert_eq!([&condition["type"], &condition["reason"]], ["PodScheduled", "SchedulingGated"]);
    assert_eq!(condition["lastTransitionTime"], since);
    assert_eq!(pods().prepared(&json!({}))["status"].get("conditions"), None);
}

#[test]
fn match_label_keys_are_merged_into_selectors() {
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["a", "absent"], "mismatchLabelKeys": ["b"]});
    let constraint =
        json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}, "matchLabelKeys": ["a"]});
    let preferred = json!([{"weight": 1, "podAffinityTerm": term}]);
    let pod = pods().prepared(&json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]},
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}},
        "topologySpreadConstraints": [constraint]}}));
    let (same, other) = (json!({"key": "a", "operator": "In", "values": ["1"]}), json!({"key": "b", "operator": "NotIn", "values": ["2"]}));
    let spec = &pod["spec"];
    for (selector, expected) in [
        (&spec["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"], json!([same, other])),
        (
            &spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"][0]["podAffinityTerm"]["labelSelector"],
            json!([same, other]),
        ),
        (&spec["topologySpreadConstraints"][0]["labelSelector"], json!([same])),
    ] {
        assert_eq!(selector["matchExpressions"], expected);
    }
    let mut again = pod.clone();
    prepare_for_create("", "Pod", &mut again);
    assert_eq!(again, pod);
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

#[test]
fn pod_updates() {
    let spec = |s: Value| json!({"spec": s});
    let fixed = "spec: Forbidden: pod updates may not change fields other than";
    let gates = json!([{"name": "g"}]);
    let affinity = |terms: Value| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
    pods().check_updates(
        None,
        &[
            (spec(json!({})), with(json!({"image": "b"})), ""),
            (spec(json!({})), with(json!({"image": "b "})), "spec.containers[0].image: Invalid value: \"b \": must not have leading"),
            (spec(json!({})), spec(json!({"activeDeadlineSeconds": 5})), ""),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": 6})), "spec.activeDeadlineSeconds: Invalid value: 6: must be less than or equal to previous value"),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": 0})), "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive"),
            (json!({}), json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "x"}}}), "metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"x\""),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": null})), "spec.activeDeadlineSeconds: Invalid value: null: must not update from a positive integer to nil value"),
            (spec(json!({"tolerations": [{"key": "a"}]})), spec(json!({"tolerations": [{"key": "a"}, {"key": "b"}]})), ""),
            (spec(json!({"tolerations": [{"key": "a"}]})), spec(json!({"tolerations": [{"key": "b"}]})), "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds"),
            (spec(json!({"terminationGracePeriodSeconds": -1})), spec(json!({"terminationGracePeriodSeconds": 1})), ""),
            (spec(json!({"terminationGracePeriodSeconds": -1})), spec(json!({"terminationGracePeriodSeconds": 2})), fixed),
            (spec(json!({})), json!({"spec": {"containers": [{"name": "c", "image": "a"}, {"name": "d", "image": "a"}]}}), "spec.containers: Forbidden: pod updates may not add or remove containers"),
            (spec(json!({})), spec(json!({"schedulingGates": gates})), "spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'g'"),
            (spec(json!({"schedulingGates": gates})), spec(json!({"schedulingGates": null})), ""),
            (spec(json!({})), spec(json!({"nodeSelector": {"a": "b"}})), fixed),
            (spec(json!({"schedulingGates": gates})), spec(json!({"nodeSelector": {"a": "b"}})), ""),
            (spec(json!({"schedulingGates": gates, "nodeSelector": {"a": "b"}})), spec(json!({"nodeSelector": {"a": "c"}})), "spec.nodeSelector: Invalid value: {\"a\":\"c\"}: only additions to spec.nodeSelector are allowed"),
            (spec(json!({"schedulingGates": gates})), spec(json!({"affinity": affinity(json!([{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]))})), ""),
            (
                spec(json!({"schedulingGates": gates, "affinity": affinity(json!([{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]))})),
                spec(json!({"affinity": affinity(json!([{"matchExpressions": [{"key": "b", "operator": "Exists"}]}]))})),
                "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]: Invalid value",
            ),
            (json!({}), json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}}), "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not add mirror pod annotation"),
        ],
    );
    pods().check_updates(
        Some("ephemeralcontainers"),
        &[
            (json!({}), json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a", "targetContainerName": "c"}]}}), ""),
            (
                json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a"}]}}),
                json!({"spec": {"ephemeralContainers": []}}),
                "spec.ephemeralContainers: Forbidden: existing ephemeral containers \"e\" may not be removed",
            ),
        ],
    );
}

#[test]
fn forbidden_update_lists_the_changed_fields() {
    let found = pods().update_errors(&json!({}), &json!({"spec": {"nodeSelector": {"a": "b"}}}), None);
    assert!(found.iter().any(|text| text.ends_with("\n+spec.nodeSelector: {\"a\":\"b\"}")), "{found:?}");
    let debugger = |image: &str| json!({"spec": {"ephemeralContainers": [{"name": "e", "image": image}]}});
    let found = pods().update_errors(&debugger("a:1"), &debugger("b:1"), Some("ephemeralcontainers"));
    let reported = "may not be changed\n-spec.ephemeralContainers[0].image: \"a:1\"\n+spec.ephemeralContainers[0].image: \"b:1\"";
    assert!(found.iter().any(|text| text.ends_with(reported)), "{found:?}");
}

#[test]
fn resizes() {
    let with_resources = |cpu: &str| with(json!({"resources": {"requests": {"cpu": cpu}}}));
    let storage = |amount: &str| json!({"resources": {"requests": {"cpu": "1", "ephemeral-storage": amount}}});
    let policy = |policy: &str, cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}, "resizePolicy": [{"resourceName": "cpu", "restartPolicy": policy}]});
    let sidecar = |container: Value| init(merged(container, &json!({"restartPolicy": "Always"})));
    pods().check_updates(
        Some("resize"),
        &[
            (with_resources("1"), with_resources("2"), ""),
            (
                with(json!({})),
                with_resources("2"),
                "spec: Invalid value: \"BestEffort\": Pod QOS Class may not change as a result of resizing",
            ),
            (
                merged(with_resources("1"), &json!({"spec": {"os": {"name": "windows"}}})),
                with_resources("2"),
                "[]: Forbidden: windows pods cannot be resized",
            ),
            (
                with(storage("1Gi")),
                with_resources("1"),
                "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed",
            ),
            (with(storage("1Gi")), with(storage("2Gi")), "spec: Forbidden: only cpu and memory resources are mutable"),
            (
                with(policy("NotRequired", "1")),
                with(policy("RestartContainer", "1")),
                "spec: Forbidden: only cpu and memory resources are mutable",
            ),
            (
                with_resources("1"),
                with(json!({"name": "d"})),
                "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize",
            ),
            (with_resources("1"), init(json!({})), "spec.initContainers: Forbidden: initContainers may not be added or removed on resize"),
            (init(policy("NotRequired", "1")), init(policy("NotRequired", "2")), ""),
            (sidecar(policy("RestartContainer", "1")), sidecar(policy("RestartContainer", "2")), ""),
            (
                init(policy("RestartContainer", "1")),
                init(policy("RestartContainer", "2")),
                "spec.initContainers[0]: Forbidden: non-sidecar init containers with a resize policy of RestartContainer cannot be resized",
            ),
            (
                sidecar(storage("1Gi")),
                sidecar(storage("2Gi")),
                "spec.initContainers[0]: Forbidden: only cpu and memory resources for init or sidecar containers are mutable",
            ),
        ],
    );
    let whole = |resources: Value| json!({"spec": {"resources": resources}});
    let amounts = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "2Mi"}});
    pods().check_updates(
        Some("resize"),
        &[
            (whole(amounts.clone()), whole(json!({"limits": {"cpu": "4"}})), ""),
            (whole(amounts.clone()), whole(json!({"requests": {"cpu": "500m"}, "limits": {"memory": "2Gi"}})), ""),
            (with_resources("1"), whole(json!({"requests": {"cpu": "2"}})), ""),
            (
                with_resources("2"),
                whole(json!({"requests": {"cpu": "1"}})),
                "spec.resources.requests[cpu]: Invalid value: \"1\": must be greater than or equal to aggregate",
            ),
            (whole(amounts.clone()), whole(Value::Null), ""),
            (
                whole(json!({"requests": {"cpu": "1", "memory": "1Gi"}})),
                whole(json!({"requests": {"memory": null}})),
                "spec.resources.requests: Forbidden: pod-level resource requests cannot be removed",
            ),
            (
                whole(amounts.clone()),
                whole(json!({"limits": {"memory": null}})),
                "spec.resources.limits: Forbidden: pod-level resource limits cannot be removed",
            ),
            (
                whole(amounts),
                whole(json!({"limits": {"hugepages-2Mi": "4Mi"}})),
                "spec: Forbidden: only cpu and memory resources are mutable at pod-level",
            ),
            (
                whole(json!({"limits": {"cpu": "1", "memory": "1Gi"}})),
                whole(json!({"limits": {"cpu": "2"}})),
                "spec: Invalid value: \"Guaranteed\": Pod QOS Class may not change as a result of resizing",
            ),
        ],
    );
}

#[test]
fn status() {
    let reported = |s: Value| json!({"status": s});
    pods().check_updates(
        Some("status"),
        &[
            (json!({}), reported(json!({"phase": "Running", "podIP": "1.1.1.1", "podIPs": [{"ip": "1.1.1.1"}, {"ip": "::1"}], "hostIP": "2.2.2.2", "hostIPs": [{"ip": "2.2.2.2"}]})), ""),
            (json!({}), reported(json!({"podIPs": [{"ip": "x"}]})), "status.podIPs[0]: Invalid value: \"x\": must be a valid IP address"),
            (json!({}), reported(json!({"podIPs": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.2"}]})), "status.podIPs: Invalid value: [{\"ip\":\"1.1.1.1\"},{\"ip\":\"1.1.1.2\"}]: may specify no more than one IP for each IP family"),
            (json!({}), reported(json!({"hostIP": "1.1.1.1", "hostIPs": [{"ip": "1.1.1.2"}]})), "status.hostIPs[0].ip: Invalid value: \"1.1.1.2\": must be equal to `hostIP`"),
            (json!({}), reported(json!({"qosClass": "Guaranteed"})), "status.qosClass: Invalid value: \"Guaranteed\": field is immutable"),
            (json!({}), reported(json!({"conditions": [{"type": "a b"}]})), "status.conditions[0].Type: Invalid value: \"a b\""),
            (json!({}), reported(json!({"observedGeneration": -1})), "status.observedGeneration: Invalid value: -1: must be a non-negative integer"),
            (json!({}), reported(json!({"nominatedNodeName": "n"})), ""),
            (
                json!({"spec": {"nodeName": "m"}}),
                reported(json!({"nominatedNodeName": "n"})),
                "status.nominatedNodeName: Forbidden: may not be set on pods that are already bound to a node",
            ),
            (
                json!({}),
                reported(json!({"resourceClaimStatuses": [{"name": "z", "resourceClaimName": "A"}]})),
                "status.resourceClaimStatuses[0].name: Invalid value: \"A\"",
            ),
            (json!({}), reported(json!({"extendedResourceClaimStatus": {"resourceClaimName": "a"}})), "status.extendedResourceClaimStatus.requestMappings: Required value"),
            (json!({}), reported(json!({"resourceClaimStatuses": [{"name": "z"}]})), "status.resourceClaimStatuses[0].name: Invalid value: \"z\": must match the name of an entry"),
        ],
    );
    for (errors_for, address) in [
        (json!({"podIP": "1.1.1.1"}), "1.1.1.1"),
        (json!({"podIPs": [{"ip": "::1"}]}), "::1"),
        (json!({"podIP": "1.1.1.1", "podIPs": [{"ip": "1.1.1.2"}]}), "1.1.1.1"),
    ] {
        let old = pods().prepared(&json!({}));
        let mut new = merged(old.clone(), &reported(errors_for));
        prepare_for_update("", "Pod", &mut new, &old, Some("status"));
        assert_eq!((&new["status"]["podIP"], &new["status"]["podIPs"]), (&json!(address), &json!([{"ip": address}])));
    }
}

#[test]
fn terminated_container_restarts_only_by_policy() {
    let by_rule =
        json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]});
    for (policy, container, code, comes_back) in [
        ("Always", json!({}), 0, true),
        ("OnFailure", json!({}), 1, true),
        ("OnFailure", json!({}), 0, false),
        ("Never", json!({}), 1, false),
        ("Always", json!({"restartPolicy": "Never"}), 1, false),
        ("Never", json!({"restartPolicy": "OnFailure"}), 1, true),
        ("Always", by_rule.clone(), 42, true),
        ("Always", by_rule, 1, false),
    ] {
        let mut old = pods().prepared(&merged(with(container.clone()), &json!({"spec": {"restartPolicy": policy}})));
        old["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": {"exitCode": code}}}]);
        let mut new = old.clone();
        new["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
        let found = texts(&validate_update("", "Pod", &new, &old, Some("status")));
        let refusal = "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state";
        assert_eq!(found, if comes_back { vec![] } else { vec![refusal] }, "{policy} {container} {code}");
    }
}

#[test]
fn omitted_observed_generation_is_kept() {
    let status = |generation: Value| {
        let ready = json!({"type": "Ready", "status": "True", "observedGeneration": generation});
        json!({"status": {"observedGeneration": generation, "conditions": [ready]}})
    };
    let old = merged(pods().prepared(&json!({})), &status(json!(2)));
    for (errors_for, expected) in [(json!(null), 2), (json!(0), 2), (json!(3), 3)] {
        let mut new = merged(old.clone(), &status(errors_for));
        prepare_for_update("", "Pod", &mut new, &old, Some("status"));
        let status = &new["status"];
        assert_eq!([&status["observedGeneration"], &status["conditions"][0]["observedGeneration"]], [&json!(expected); 2]);
    }
}

#[test]
fn template_errors_match_upstream() {
    let web = |change: fn(&mut Value)| texts(&validate_create("apps", "Deployment", true, &deployment(change)));
    assert_eq!(web(|d| d["spec"]["template"]["spec"]["containers"][0]["image"] = json!(" web")), Vec::<String>::new());
    let found = web(|d| d["spec"]["template"]["metadata"]["labels"]["a b"] = json!("c"));
    assert!(found[0].starts_with("spec.template.labels: Invalid value: \"a b\""), "{found:?}");
}
