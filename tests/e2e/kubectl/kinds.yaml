# One object of each common kind. None of them starts a pod.
{apiVersion: v1, kind: ConfigMap, metadata: {name: shown}, data: {word: hello}}
---
{apiVersion: v1, kind: Secret, metadata: {name: shown}, stringData: {word: sesame}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: shown}}
---
apiVersion: v1
kind: Service
metadata: {name: shown}
spec: {selector: {app: shown}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: shown}
spec: {replicas: 0, selector: {app: shown}, template: &template {metadata: {labels: {app: shown}}, spec: {containers: [{name: c, image: x}]}}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: shown}
spec: {limits: [{type: PersistentVolumeClaim, min: {storage: 1Ki}}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: shown}
spec: {hard: {secrets: 100}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shown}
spec: {accessModes: [ReadWriteOnce], storageClassName: "{ns}-slow", resources: {requests: {storage: 2Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: "{ns}-disk"}
spec: {accessModes: [ReadWriteOnce], storageClassName: "{ns}-other", capacity: {storage: 1Gi}, hostPath: {path: /nowhere}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: "{ns}-slow"}
provisioner: example.com/nobody
volumeBindingMode: WaitForFirstConsumer
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: "{ns}-web"}, spec: {controller: example.com/nobody}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shown}
spec:
  ingressClassName: "{ns}-web"
  rules:
  - host: a.example
    http: {paths: [{path: /path, pathType: Prefix, backend: {service: {name: shown, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: shown}
spec: {podSelector: {matchLabels: {app: shown}}, policyTypes: [Ingress], ingress: [{ports: [{port: 80}]}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shown}
spec:
  replicas: 0
  selector: {matchLabels: {app: shown-deployment}}
  template:
    metadata: {labels: {app: shown-deployment}}
    spec: {containers: [{name: c, image: x, env: [{name: A, value: b}], resources: {limits: {cpu: 100m}}}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shown}
spec:
  replicas: 0
  serviceName: shown
  selector: {matchLabels: {app: shown-stateful}}
  template: {metadata: {labels: {app: shown-stateful}}, spec: {containers: [{name: c, image: x}]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: shown}
spec:
  selector: {matchLabels: {app: shown-daemon}}
  template:
    metadata: {labels: {app: shown-daemon}}
    spec: {nodeSelector: {nowhere: here}, containers: [{name: c, image: x}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: shown}
spec: {suspend: true, completions: 3, template: {spec: {restartPolicy: Never, containers: [{name: c, image: x}]}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: shown}
spec:
  schedule: 0 0 1 1 *
  suspend: true
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: x}]}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: shown}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: shown}
  minReplicas: 1
  maxReplicas: 3
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shown}
spec: {minAvailable: 1, selector: {matchLabels: {app: shown}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: shown}
rules: [{apiGroups: [""], resources: [pods, pods/log], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: shown}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: shown}
subjects: [{kind: User, apiGroup: rbac.authorization.k8s.io, name: ann}]
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: shown}, spec: {holderIdentity: ann}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: "{ns}-broken"}
spec:
  deviceSelector: {driver: nobody.example.com}
  taint: {key: example.com/broken, value: fan, effect: NoSchedule}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: "widgets.{ns}.example.com"}
spec:
  group: "{ns}.example.com"
  scope: Namespaced
  names: {kind: Widget, plural: widgets, singular: widget, shortNames: [wd]}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            description: What is wanted of a widget.
            properties: {size: {type: integer, minimum: 1, description: How large it is to be.}}
