# Pods for e2e/workloads/pods.rs. Each tests one kubelet feature.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {COLOUR: green, file.txt: from a ConfigMap}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: nothing}
---
apiVersion: v1
kind: Secret
metadata: {name: secrets}
stringData: {word: sesame}
---
# Ordered init containers, several containers, and every kind of environment variable and volume.
apiVersion: v1
kind: Pod
metadata: {name: many, labels: {app: many}, annotations: {note: seen}}
spec:
  terminationGracePeriodSeconds: 0
  initContainers:
  - name: first
    image: tricorn.local/busybox:1
    command: [sh, -c, 'echo first >> /shared/order']
    volumeMounts: [{name: shared, mountPath: /shared}]
  - name: second
    image: tricorn.local/busybox:1
    command: [sh, -c, 'echo second >> /shared/order']
    volumeMounts: [{name: shared, mountPath: /shared}]
  containers:
  - name: one
    image: tricorn.local/busybox:1
    command: [sh, -c, 'echo started one; exec sleep 3600']
    env:
    - {name: GREETING, value: hello}
    - {name: COMPOSED, value: '$(GREETING) from $(POD)'}
    - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: WORD, valueFrom: {secretKeyRef: {name: secrets, key: word}}}
    - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}
    envFrom:
    - configMapRef: {name: settings}
    - configMapRef: {name: nothing}
    - {prefix: S_, secretRef: {name: secrets}}
    resources: {limits: {memory: 32Mi, cpu: 500m}}
    volumeMounts:
    - {name: shared, mountPath: /shared}
    - {name: secret, mountPath: /secret}
    - {name: config, mountPath: /config, readOnly: true}
    - {name: all, mountPath: /all}
    - {name: host, mountPath: /host}
  - name: two
    image: tricorn.local/busybox:1
    command: [sh, -c, 'echo started two; exec sleep 3600']
    volumeMounts: [{name: shared, mountPath: /shared}]
  volumes:
  - {name: shared, emptyDir: {}}
  - {name: secret, secret: {secretName: secrets, defaultMode: 0400}}
  - {name: config, configMap: {name: settings, items: [{key: file.txt, path: deep/file}]}}
  - {name: host, hostPath: {path: HOST_PATH, type: DirectoryOrCreate}}
  - name: all
    projected:
      sources:
      - serviceAccountToken: {path: token, audience: vault, expirationSeconds: 3600}
      - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
      - configMap: {name: kube-root-ca.crt}
---
# A crash-looping container.
apiVersion: v1
kind: Pod
metadata: {name: crash}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: 'tricorn.local/busybox:1', command: [sh, -c, 'echo about to fail; exit 3']}]
---
# Graceful termination: its preStop hook and SIGTERM handler write to the host.
apiVersion: v1
kind: Pod
metadata: {name: polite}
spec:
  terminationGracePeriodSeconds: 20
  containers:
  - name: c
    image: tricorn.local/busybox:1
    command: [sh, -c, 'trap "echo term >> /host/polite; exit 0" TERM; while true; do sleep 0.1; done']
    lifecycle: {preStop: {exec: {command: [sh, -c, 'echo hook >> /host/polite']}}}
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: HOST_PATH}}]
---
# A sidecar starts before the work, and stops after it.
apiVersion: v1
kind: Pod
metadata: {name: sidecar}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  initContainers: [{name: side, image: 'tricorn.local/busybox:1', restartPolicy: Always, command: [sleep, '3600']}]
  containers: [{name: work, image: 'tricorn.local/busybox:1', command: [echo, done]}]
---
apiVersion: v1
kind: Pod
metadata: {name: unknown-image}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: 'tricorn.local/nowhere:1'}]
---
apiVersion: v1
kind: Pod
metadata: {name: unknown-config}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: 'tricorn.local/busybox:1', envFrom: [{configMapRef: {name: nowhere}}]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: works}
spec:
  completions: 3
  parallelism: 2
  template: {spec: {restartPolicy: Never, containers: [{name: c, image: 'tricorn.local/busybox:1', command: ['true']}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: fails}
spec:
  backoffLimit: 0
  template: {spec: {restartPolicy: Never, containers: [{name: c, image: 'tricorn.local/busybox:1', command: ['false']}]}}
