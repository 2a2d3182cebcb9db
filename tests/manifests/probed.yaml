# For e2e/workloads/pods.rs. Applied separately, because a failing probe would use up the pod's event rate limit while other tests run.
# Probes of every kind: alive while a file is absent, ready by TCP and HTTP.
apiVersion: v1
kind: Pod
metadata: {name: probed}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: exec
    image: tricorn.local/busybox:1
    command: [sleep, '3600']
    livenessProbe: {exec: {command: [test, '!', -f, /tmp/dead]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}
  - name: http
    image: tricorn.local/web:v1
    env: [{name: DRAIN, value: '0'}]
    startupProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 120}
    readinessProbe: {httpGet: {path: /ready, port: 8080}, periodSeconds: 1, failureThreshold: 1}
