# One small valid object per resource in discovery: object, change (a merge patch of the spec) and status (a merge patch of the status).
# $I stands for the object's number. A resource without an entry fails the suite.

v1/bindings:
  object: {metadata: {name: to-bind-$I}, target: {apiVersion: v1, kind: Node, name: nowhere}}
  needs:
    pods: {apiVersion: v1, kind: Pod, metadata: {name: to-bind-1}, spec: {schedulerName: nobody, containers: [{name: c, image: i}]}}
v1/componentstatuses:
  object: {}
v1/configmaps:
  object: {data: {a: "1"}}
  change: {data: {b: "2"}}
v1/endpoints:
  object: {subsets: [{addresses: [{ip: 10.1.1.$I}], ports: [{name: http, port: 80}]}]}
  change: {subsets: null}
v1/events:
  object: {involvedObject: {kind: Pod, name: p, namespace: $NAMESPACE}, reason: Walked, message: by the suite, type: Normal}
  change: {message: by the suite again}
v1/limitranges:
  object: {spec: {limits: [{type: Container, max: {cpu: "2"}}]}}
  change: {spec: {limits: [{type: Container, max: {cpu: "3"}}]}}
v1/namespaces:
  object: {metadata: {name: walk-namespace-$I}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m}]}}
v1/nodes:
  object: {spec: {unschedulable: true}}
  change: {spec: {unschedulable: null, providerID: "walk://1"}}
  status: {status: {capacity: {cpu: "4"}}}
v1/persistentvolumeclaims:
  object: {spec: {accessModes: [ReadWriteOnce], storageClassName: "", resources: {requests: {storage: 1Gi}}}}
  status: {status: {conditions: [{type: Walked, status: "True"}]}}
v1/persistentvolumes:
  object: {spec: {accessModes: [ReadWriteOnce], storageClassName: unclaimed, capacity: {storage: 1Gi}, hostPath: {path: /tmp/walk}}}
  change: {spec: {capacity: {storage: 2Gi}}}
  status: {status: {message: walked}}
v1/pods:
  object: {spec: {schedulerName: nobody, containers: [{name: c, image: i}]}}
  change: {spec: {activeDeadlineSeconds: 1000}}
  status: {status: {message: walked}}
v1/podtemplates:
  object: {template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}
  change: {template: {metadata: {labels: {a: c}}}}
v1/replicationcontrollers:
  object: {spec: {replicas: 0, selector: {a: b$I}, template: {metadata: {labels: {a: b$I}}, spec: {containers: [{name: c, image: i}]}}}}
  change: {spec: {minReadySeconds: 5}}
  status: {status: {conditions: [{type: Walked, status: "True"}]}}
v1/resourcequotas:
  object: {spec: {hard: {pods: "5"}}}
  change: {spec: {hard: {pods: "6"}}}
  status: {status: {hard: {pods: "5"}, used: {pods: "1"}}}
v1/secrets:
  object: {type: Opaque, data: {a: MQ==}}
  change: {data: {b: Mg==}}
v1/serviceaccounts:
  object: {automountServiceAccountToken: false}
  change: {automountServiceAccountToken: true}
v1/services:
  # The class keeps the built-in load balancer from writing to the status.
  object: {spec: {type: LoadBalancer, loadBalancerClass: example.com/other, selector: {a: b}, ports: [{port: 80}]}}
  change: {spec: {selector: {a: c}}}
  status: {status: {loadBalancer: {ingress: [{ip: 203.0.113.1, ipMode: VIP}]}}}

admissionregistration.k8s.io/v1/mutatingadmissionpolicies:
  object:
    spec:
      reinvocationPolicy: Never
      matchConstraints: {resourceRules: [{apiGroups: [walk.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
      mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{labels: {'a': 'b'}}}"}}]
  change: {spec: {reinvocationPolicy: IfNeeded}}
admissionregistration.k8s.io/v1/mutatingadmissionpolicybindings:
  object: {spec: {policyName: walk.example.com}}
  change: {spec: {policyName: walked.example.com}}
admissionregistration.k8s.io/v1/mutatingwebhookconfigurations: &webhooks
  object:
    webhooks:
      - name: walk.example.com
        clientConfig: {service: {namespace: nowhere, name: nothing}}
        rules: [{operations: [CREATE], apiGroups: [walk.example.com], apiVersions: [v1], resources: [nothings]}]
        failurePolicy: Ignore
        sideEffects: None
        admissionReviewVersions: [v1]
  change: {webhooks: null}
admissionregistration.k8s.io/v1/validatingadmissionpolicies:
  object:
    spec:
      failurePolicy: Ignore
      matchConstraints: {resourceRules: [{apiGroups: [walk.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
      validations: [{expression: "object.spec.replicas <= 5"}]
  change: {spec: {failurePolicy: Fail}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
admissionregistration.k8s.io/v1/validatingadmissionpolicybindings:
  object: {spec: {policyName: walk.example.com, validationActions: [Deny]}}
  change: {spec: {validationActions: [Warn]}}
admissionregistration.k8s.io/v1/validatingwebhookconfigurations: *webhooks

apiextensions.k8s.io/v1/customresourcedefinitions:
  object:
    metadata: {name: walk$Is.walk.example.com}
    spec:
      group: walk.example.com
      scope: Namespaced
      names: {plural: walk$Is, singular: walk$I, kind: Walk$I, listKind: Walk$IList}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
  change: {spec: {names: {shortNames: [wlk]}}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
apiregistration.k8s.io/v1/apiservices:
  object:
    metadata: {name: v$I.walk-api.example.com}
    spec: {group: walk-api.example.com, version: v$I, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true, service: {namespace: nowhere, name: nothing}}
  change: {spec: {versionPriority: 20}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}

apps/v1/controllerrevisions:
  object: {revision: 1, data: {a: b}}
  change: {revision: 2}
apps/v1/daemonsets:
  object: {spec: {selector: {matchLabels: {a: b$I}}, template: {metadata: {labels: {a: b$I}}, spec: {nodeSelector: {"no": where}, containers: [{name: c, image: i}]}}}}
  change: {spec: {minReadySeconds: 5}}
  status: {status: {conditions: [{type: Walked, status: "True"}]}}
apps/v1/deployments:
  object: {spec: {replicas: 0, selector: {matchLabels: {a: b$I}}, template: {metadata: {labels: {a: b$I}}, spec: {schedulerName: nobody, containers: [{name: c, image: i}]}}}}
  change: {spec: {minReadySeconds: 5}}
  status: {status: {conditions: [{type: Walked, status: "True", lastTransitionTime: "2026-01-01T00:00:00Z", lastUpdateTime: "2026-01-01T00:00:00Z"}]}}
apps/v1/replicasets:
  object: {spec: {replicas: 0, selector: {matchLabels: {a: b$I}}, template: {metadata: {labels: {a: b$I}}, spec: {schedulerName: nobody, containers: [{name: c, image: i}]}}}}
  change: {spec: {minReadySeconds: 5}}
  status: {status: {conditions: [{type: Walked, status: "True"}]}}
apps/v1/statefulsets:
  object: {spec: {replicas: 0, serviceName: s, selector: {matchLabels: {a: b$I}}, template: {metadata: {labels: {a: b$I}}, spec: {schedulerName: nobody, containers: [{name: c, image: i}]}}}}
  change: {spec: {minReadySeconds: 5}}
  status: {status: {conditions: [{type: Walked, status: "True"}]}}

authentication.k8s.io/v1/selfsubjectreviews:
  object: {metadata: {}}
authentication.k8s.io/v1/tokenreviews:
  object: {spec: {token: nonsense}}
authorization.k8s.io/v1/localsubjectaccessreviews:
  object: {metadata: {namespace: $NAMESPACE}, spec: {user: nobody, resourceAttributes: {namespace: $NAMESPACE, verb: get, resource: pods}}}
authorization.k8s.io/v1/selfsubjectaccessreviews:
  object: {spec: {resourceAttributes: {verb: get, resource: pods}}}
authorization.k8s.io/v1/selfsubjectrulesreviews:
  object: {spec: {namespace: default}}
authorization.k8s.io/v1/subjectaccessreviews:
  object: {spec: {user: nobody, resourceAttributes: {verb: get, resource: pods}}}

autoscaling/v1/horizontalpodautoscalers:
  object: {spec: {maxReplicas: 3, targetCPUUtilizationPercentage: 50, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}}}
  change: {spec: {maxReplicas: 4}}
  status: {status: {currentReplicas: 1, desiredReplicas: 2}}
autoscaling/v2/horizontalpodautoscalers:
  object:
    spec:
      maxReplicas: 3
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}
      metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}]
  change: {spec: {maxReplicas: 4}}
  status: {status: {currentReplicas: 1, desiredReplicas: 2}}
batch/v1/cronjobs:
  object: {spec: {suspend: true, schedule: "0 0 1 1 *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}}}
  change: {spec: {schedule: "1 0 1 1 *"}}
  status: {status: {lastScheduleTime: "2026-01-01T00:00:00Z"}}
batch/v1/jobs:
  object: {spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
  change: {spec: {backoffLimit: 3}}
  status: {status: {conditions: [{type: Walked, status: "True", lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
certificates.k8s.io/v1/certificatesigningrequests:
  object: {spec: {signerName: example.com/walk, usages: [client auth], request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIaE1JR0pBZ0VBTUNjeEZEQVNCZ05WQkFvTUMyTnZibVp2Y20xaGJtTmxNUTh3RFFZRFZRUUREQVozWVd4cgpaWEl3V1RBVEJnY3Foa2pPUFFJQkJnZ3Foa2pPUFFNQkJ3TkNBQVRYNzNuTjVwRGh0RzczMnBCT29zOXhiTTdxCnV4dXM3MnZvWGVkbGFISnR1ZndDa2M2bjFVU3h2OTQzUE82SE91dlBEc2V5aHdzdmhlRTFVOEVFVTBYR29BQXcKQ2dZSUtvWkl6ajBFQXdJRFJ3QXdSQUlnSGpMUGVsYXpSL0srL0p1TU00SmYya3BtaGxTNVJMaGNOWVJ0V1ZjSwp5bkVDSUFyS0hsZHNZcmhrV0lnakwwV1Q3eDY4TGxhaHN0bVZmVStFN3JGSjVMWFMKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==}}
  # Conditions are written through the approval subresource, so the status patch sets the certificate.
  status:
    status:
      conditions: [{type: Walked, status: "True", reason: Suite, message: m}]
      certificate: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJlVENDQVIrZ0F3SUJBZ0lVSDVnRG9XMkxnMXc2bzJzYTZiSUlQVHFMdmhFd0NnWUlLb1pJemowRUF3SXcKRVRFUE1BMEdBMVVFQXd3R2QyRnNhMlZ5TUNBWERUSTJNVEl5TURFM01qTXdPRm9ZRHpJeE1qWXhNVEkyTVRjeQpNekE0V2pBUk1ROHdEUVlEVlFRRERBWjNZV3hyWlhJd1dUQVRCZ2NxaGtqT1BRSUJCZ2dxaGtqT1BRTUJCd05DCkFBU3dUa2dBRjFRdUo0ZGZxU25obHVIWmdCZ0VnU2gzdW04WEZTRGxCNHBvNVR5L21abWJuaDBuL085QURYMEYKWGlMdFpEU1dRNmxuWnJsUTI0TC9CQ2RlbzFNd1VUQWRCZ05WSFE0RUZnUVU0QTZqRjhFL25sQWFIbUpQWXBndApuM3hoRlBJd0h3WURWUjBqQkJnd0ZvQVU0QTZqRjhFL25sQWFIbUpQWXBndG4zeGhGUEl3RHdZRFZSMFRBUUgvCkJBVXdBd0VCL3pBS0JnZ3Foa2pPUFFRREFnTklBREJGQWlBTHVOUWRRN2M2QjZjZURhcUptS1M1azBLenlOdjAKVDlWVjBLNnBCaXlFZ2dJaEFMY0ZFVDdFdGJ4aGJiTGNCQWNGOW56Qjl4TkcvKzVwaXhiR1NyVklNYjhRCi0tLS0tRU5EIENFUlRJRklDQVRFLS0tLS0K
certificates.k8s.io/v1/clustertrustbundles: &trust-bundle
  object: {spec: {trustBundle: "-----BEGIN CERTIFICATE-----\nMIIBNDCB56ADAgECAhQ8kErGYeQcm38Boe3f9QdSpX8ucDAFBgMrZXAwDzENMAsG\nA1UEAwwEd2FsazAgFw0yNjEyMzAyMzEyMzBaGA8yMTI2MTIwNjIzMTIzMFowDzEN\nMAsGA1UEAwwEd2FsazAqMAUGAytlcAMhAHCjCHB2RC8o7v+/zv49kganxkpwLi/8\nq7LuiZSEvmUWo1MwUTAdBgNVHQ4EFgQUg4M1kicfmGcC731iqbHaZo3cOqMwHwYD\nVR0jBBgwFoAUg4M1kicfmGcC731iqbHaZo3cOqMwDwYDVR0TAQH/BAUwAwEB/zAF\nBgMrZXADQQCI2hHE0ttsxgCTYPO0Z6SuefsxbR6NQiHURDhSzyvOg/RgBJT1rk4M\nRBprIxf31s1t41SakvCHDxhwwysyxGEO\n-----END CERTIFICATE-----\n"}}
certificates.k8s.io/v1/podcertificaterequests:
  object:
    spec:
      signerName: example.com/walk
      podName: p
      podUID: u
      serviceAccountName: default
      serviceAccountUID: u
      nodeName: nowhere
      nodeUID: u
      stubPKCS10Request: MIHhMIGJAgEAMCcxFDASBgNVBAoMC2NvbmZvcm1hbmNlMQ8wDQYDVQQDDAZ3YWxrZXIwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAATX73nN5pDhtG732pBOos9xbM7quxus72voXedlaHJtufwCkc6n1USxv943PO6HOuvPDseyhwsvheE1U8EEU0XGoAAwCgYIKoZIzj0EAwIDRwAwRAIgHjLPelazR/K+/JuMM4Jf2kpmhlS5RLhcNYRtWVcKynECIArKHldsYrhkWIgjL0WT7x68LlahstmVfU+E7rFJ5LXS
  status: {status: {conditions: [{type: Denied, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
certificates.k8s.io/v1beta1/clustertrustbundles: *trust-bundle
coordination.k8s.io/v1/leases:
  object: {spec: {holderIdentity: walker, leaseDurationSeconds: 30, renewTime: "2026-01-01T00:00:00.000000Z"}}
  change: {spec: {holderIdentity: another}}
discovery.k8s.io/v1/endpointslices:
  object: {addressType: IPv4, endpoints: [{addresses: [10.1.1.$I], conditions: {ready: true}}], ports: [{name: http, port: 80, protocol: TCP}]}
  change: {ports: [{name: http, port: 81, protocol: TCP}]}
events.k8s.io/v1/events:
  object:
    regarding: {kind: Pod, name: p, namespace: $NAMESPACE}
    eventTime: "2026-01-01T00:00:00.000000Z"
    reportingController: example.com/walk
    reportingInstance: suite
    action: Walk
    reason: Walked
    note: by the suite
    type: Normal
  change: {series: {count: 2, lastObservedTime: "2026-01-01T00:00:01.000000Z"}}
flowcontrol.apiserver.k8s.io/v1/flowschemas:
  object: {spec: {matchingPrecedence: 9000, priorityLevelConfiguration: {name: workload-low}}}
  change: {spec: {matchingPrecedence: 9001}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations:
  object: {spec: {type: Limited, limited: {nominalConcurrencyShares: 3, limitResponse: {type: Reject}}}}
  change: {spec: {limited: {nominalConcurrencyShares: 4}}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
networking.k8s.io/v1/ingressclasses:
  object: {spec: {controller: example.com/walk}}
  change: {spec: {parameters: {apiGroup: example.com, kind: Walk, name: w}}}
networking.k8s.io/v1/ingresses:
  object: {spec: {defaultBackend: {service: {name: s, port: {number: 80}}}}}
  change: {spec: {defaultBackend: {service: {name: t}}}}
  status: {status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}}
networking.k8s.io/v1/ipaddresses:
  object: {metadata: {name: 192.168.7.$I}, spec: {parentRef: {resource: services, name: s, namespace: nowhere}}}
networking.k8s.io/v1/networkpolicies:
  object: {spec: {podSelector: {matchLabels: {a: b}}, policyTypes: [Ingress]}}
  change: {spec: {podSelector: {matchLabels: {a: c}}}}
networking.k8s.io/v1/servicecidrs:
  object: {spec: {cidrs: [10.19$I.0.0/24]}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
node.k8s.io/v1/runtimeclasses:
  object: {handler: walk}
policy/v1/poddisruptionbudgets:
  object: {spec: {minAvailable: 1, selector: {matchLabels: {a: b}}}}
  change: {spec: {minAvailable: 2}}
  status: {status: {disruptionsAllowed: 1}}
rbac.authorization.k8s.io/v1/clusterrolebindings:
  object: {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: none}, subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: nobody}]}
  change: {subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: nobodies}]}
rbac.authorization.k8s.io/v1/clusterroles:
  object: {rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
  change: {rules: [{apiGroups: [""], resources: [pods], verbs: [list]}]}
rbac.authorization.k8s.io/v1/rolebindings:
  object: {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: none}, subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: nobody}]}
  change: {subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: nobodies}]}
rbac.authorization.k8s.io/v1/roles:
  object: {rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
  change: {rules: [{apiGroups: [""], resources: [pods], verbs: [list]}]}
resource.k8s.io/v1/deviceclasses:
  object: {spec: {selectors: [{cel: {expression: "device.driver == 'walk.example.com'"}}]}}
  change: {spec: {selectors: null}}
resource.k8s.io/v1/devicetaintrules:
  object: {spec: {deviceSelector: {driver: walk.example.com}, taint: {key: example.com/walk, effect: NoSchedule, timeAdded: "2026-01-01T00:00:00Z"}}}
  change: {spec: {taint: {value: b}}}
  status: {status: {conditions: [{type: Walked, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
resource.k8s.io/v1/resourceclaims:
  object: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: walk.example.com, allocationMode: ExactCount, count: 1}}]}}}
  status: {status: {allocation: {devices: {}}}}
resource.k8s.io/v1/resourceclaimtemplates:
  object: {spec: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: walk.example.com, allocationMode: ExactCount, count: 1}}]}}}}
resource.k8s.io/v1/resourceslices:
  object: {spec: {nodeName: nowhere, driver: walk.example.com, pool: {name: walk-$I, generation: 1, resourceSliceCount: 1}}}
  change: {spec: {pool: {generation: 2}}}
scheduling.k8s.io/v1/priorityclasses:
  object: {value: 1000, description: a}
  change: {description: b}
storage.k8s.io/v1/csidrivers:
  object: {spec: {attachRequired: false}}
  change: {spec: {requiresRepublish: true}}
storage.k8s.io/v1/csinodes:
  object: {spec: {drivers: [{name: walk.example.com, nodeID: "n"}]}}
  change: {spec: {drivers: [{name: other.example.com, nodeID: "n"}]}}
storage.k8s.io/v1/csistoragecapacities:
  object: {storageClassName: walk, capacity: 1Gi}
  change: {capacity: 2Gi}
storage.k8s.io/v1/storageclasses:
  object: {provisioner: walk.example.com}
  change: {allowVolumeExpansion: true}
storage.k8s.io/v1/volumeattachments:
  object: {spec: {attacher: walk.example.com, nodeName: nowhere, source: {persistentVolumeName: walk-$I}}}
  status: {status: {attached: true}}
storage.k8s.io/v1/volumeattributesclasses:
  object: {driverName: walk.example.com, parameters: {a: b}}
storagemigration.k8s.io/v1/storageversionmigrations:
  object: {spec: {resource: {group: nowhere.example.com, resource: nothings}}}
  # The controller fails this migration too, and no status may take that back.
  status: {status: {conditions: [{type: Failed, status: "True", reason: Suite, message: m, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}

# Kinds that the suite defines itself.
conformance.example.com/v1/gadgets:
  object: {spec: {color: red}}
  change: {spec: {color: green}}
conformance.example.com/v1/widgets:
  object: {spec: {replicas: 1, color: red}}
  change: {spec: {color: green}}
  status: {status: {replicas: 1, phase: Walked}}
conformance.example.com/v2/widgets:
  object: {spec: {replicas: 1, color: red}}
  change: {spec: {color: green}}
  status: {status: {replicas: 1, phase: Walked}}
