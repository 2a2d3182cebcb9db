//! Validation tests for the containers of a pod.
use super::*;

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
