# The audit policy of both servers: nothing but what chain.py asks for.
apiVersion: audit.k8s.io/v1
kind: Policy
rules:
  - level: None
    users: [system:apiserver, system:kube-controller-manager, system:kube-scheduler]
  - level: Metadata
    namespaces: [audited]
    resources: [{group: "", resources: [secrets, pods, "pods/*", "serviceaccounts/token"]}]
  - level: Request
    namespaces: [audited]
    verbs: [patch, delete]
    omitStages: [RequestReceived]
  - level: RequestResponse
    namespaces: [audited]
    omitManagedFields: true
  - level: Metadata
    nonResourceURLs: ["/openid/*"]
