#![allow(clippy::unwrap_used)]
use super::*;
use std::collections::HashMap;

fn now() -> Timestamp {
    Timestamp::parse("2026-01-01T01:00:00Z").unwrap()
}

fn row(group: &str, kind: &str, object: Value) -> Vec<Value> {
    let table = table(group, kind, &[&object], now());
    assert_eq!(table["columnDefinitions"].as_array().unwrap().len(), table["rows"][0]["cells"].as_array().unwrap().len());
    table["rows"][0]["cells"].as_array().unwrap().clone()
}

fn cells(row: Value) -> Vec<Value> {
    row.as_array().unwrap().clone()
}

fn pod(spec: Value, status: Value) -> Vec<Value> {
    row("", "Pod", json!({"metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:55:00Z"}, "spec": spec, "status": status}))
}

#[test]
fn pod_status_column() {
    let one = json!({"containers": [{"name": "c"}], "nodeName": "n"});
    let running = json!({"phase": "Running", "podIPs": [{"ip": "10.42.0.5"}], "containerStatuses": [{"name": "c", "ready": true, "restartCount": 2,
        "state": {"running": {}}, "lastState": {"terminated": {"finishedAt": "2026-01-01T00:58:00Z"}}}]});
    assert_eq!(pod(one.clone(), running), ["p", "1/1", "Running", "2 (2m ago)", "5m", "10.42.0.5", "n", "<none>", "<none>"]);
    let cases = [
        (json!({"phase": "Pending"}), "0/1", "Pending"),
        (
            json!({"phase": "Pending", "containerStatuses": [{"state": {"waiting": {"reason": "ImagePullBackOff"}}}]}),
            "0/1",
            "ImagePullBackOff",
        ),
        (
            json!({"phase": "Running", "containerStatuses": [{"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}),
            "0/1",
            "CrashLoopBackOff",
        ),
        (json!({"phase": "Succeeded", "containerStatuses": [{"state": {"terminated": {"reason": "Completed"}}}]}), "0/1", "Completed"),
        (json!({"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"exitCode": 3}}}]}), "0/1", "ExitCode:3"),
        (json!({"phase": "Failed", "reason": "Evicted"}), "0/1", "Evicted"),
        (
            json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}]}),
            "0/1",
            "SchedulingGated",
        ),
    ];
    for (status, ready, word) in cases {
        let cells = pod(one.clone(), status.clone());
        assert_eq!((&cells[1], &cells[2]), (&json!(ready), &json!(word)), "{status}");
    }
}

#[test]
fn init_containers_come_first() {
    let spec = json!({"initContainers": [{"name": "a"}, {"name": "b"}], "containers": [{"name": "c"}]});
    let done = json!({"name": "a", "state": {"terminated": {"exitCode": 0}}});
    let cases = [
        (json!([done, {"name": "b", "state": {"running": {}}}]), "Init:1/2"),
        (json!([{"name": "a", "state": {"waiting": {"reason": "PodInitializing"}}}]), "Init:0/2"),
        (json!([{"name": "a", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]), "Init:CrashLoopBackOff"),
        (json!([{"name": "a", "state": {"terminated": {"exitCode": 2}}}]), "Init:ExitCode:2"),
    ];
    for (statuses, word) in cases {
        let status = json!({"phase": "Pending", "initContainerStatuses": statuses, "containerStatuses": [{"state": {"waiting": {"reason": "PodInitializing"}}}]});
        assert_eq!(pod(spec.clone(), status)[2], json!(word));
    }
}

#[test]
fn completed_container_does_not_hide_the_others() {
    let done = json!({"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}});
    let failed = json!({"state": {"terminated": {"exitCode": 1, "reason": "Error"}}});
    let running = json!({"ready": true, "state": {"running": {}}});
    let cases = [
        (json!([done, done]), "False", "Completed"),
        (json!([done, failed]), "False", "Error"),
        (json!([done, running]), "False", "NotReady"),
        (json!([done, failed, running]), "False", "Error"),
        (json!([done, failed, running]), "True", "Running"),
    ];
    for (statuses, ready, word) in cases {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}], "containerStatuses": statuses});
        assert_eq!(pod(json!({"containers": [{}]}), status.clone())[2], word, "{status}");
    }
}

#[test]
fn sidecars_count_as_containers() {
    let spec = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}], "containers": [{"name": "c"}]});
    let status = json!({"phase": "Running", "initContainerStatuses": [{"name": "s", "started": true, "ready": true, "restartCount": 1, "state": {"running": {}}}],
        "containerStatuses": [{"name": "c", "ready": true, "restartCount": 1, "state": {"running": {}}}]});
    assert_eq!(pod(spec, status)[1..4], [json!("2/2"), json!("Running"), json!("2")]);

    // A restarting sidecar sets the status, and later sidecars are not counted.
    let spec = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}, {"name": "t", "restartPolicy": "Always"}], "containers": [{"name": "c"}]});
    let status = json!({"phase": "Running", "conditions": [{"type": "Initialized", "status": "True"}],
        "initContainerStatuses": [{"name": "s", "started": false, "restartCount": 4, "state": {"waiting": {"reason": "CrashLoopBackOff"}}},
            {"name": "t", "started": true, "ready": true, "restartCount": 5, "state": {"running": {}}}],
        "containerStatuses": [{"name": "c", "ready": true, "state": {"running": {}}}]});
    assert_eq!(pod(spec, status)[1..4], [json!("1/3"), json!("Init:CrashLoopBackOff"), json!("4")]);
}

#[test]
fn deleted_pod_is_terminating() {
    let object = json!({"metadata": {"name": "p", "deletionTimestamp": "2026-01-01T00:59:00Z"}, "spec": {"containers": [{}]}, "status": {"phase": "Running"}});
    assert_eq!(row("", "Pod", object)[2], "Terminating");
}

#[test]
fn other_kinds_print_as_upstream_does() {
    let meta = json!({"name": "x", "creationTimestamp": "2025-12-31T01:00:00Z"});
    let cases: [(&str, &str, Value, Vec<Value>); 8] = [
        (
            "apps",
            "Deployment",
            json!({"spec": {"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}, "status": {"readyReplicas": 2, "updatedReplicas": 3, "availableReplicas": 2}}),
            vec![json!("x"), json!("2/3"), json!(3), json!(2), json!("24h"), json!("c"), json!("i"), json!("a=b")],
        ),
        (
            "",
            "Service",
            json!({"spec": {"type": "NodePort", "clusterIP": "10.43.0.1", "clusterIPs": ["10.43.0.1"], "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}], "selector": {"b": "2", "a": "1"}}}),
            vec![
                json!("x"),
                json!("NodePort"),
                json!("10.43.0.1"),
                json!("<none>"),
                json!("80:30080/TCP,53/UDP"),
                json!("24h"),
                json!("a=1,b=2"),
            ],
        ),
        (
            "",
            "Node",
            json!({"spec": {"unschedulable": true}, "status": {"conditions": [{"type": "Ready", "status": "True"}], "nodeInfo": {"kubeletVersion": "v1.36.2"}, "addresses": [{"type": "InternalIP", "address": "172.30.0.21"}]}}),
            vec![
                json!("x"),
                json!("Ready,SchedulingDisabled"),
                json!("<none>"),
                json!("24h"),
                json!("v1.36.2"),
                json!("172.30.0.21"),
                json!("<none>"),
                json!("<unknown>"),
                json!("<unknown>"),
                json!("<unknown>"),
            ],
        ),
        (
            "batch",
            "Job",
            json!({"spec": {"completions": 1, "template": {"spec": {"containers": []}}}, "status": {"succeeded": 1, "startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:00:05Z", "conditions": [{"type": "Complete", "status": "True"}]}}),
            vec![json!("x"), json!("Complete"), json!("1/1"), json!("5s"), json!("24h"), json!(""), json!(""), json!("<none>")],
        ),
        ("", "ConfigMap", json!({"data": {"a": "1"}, "binaryData": {"b": ""}}), vec![json!("x"), json!(2), json!("24h")]),
        (
            "discovery.k8s.io",
            "EndpointSlice",
            json!({"addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["1.1.1.1"]}, {"addresses": ["1.1.1.2"]}, {"addresses": ["1.1.1.3"]}, {"addresses": ["1.1.1.4"]}]}),
            vec![json!("x"), json!("IPv4"), json!("80"), json!("1.1.1.1,1.1.1.2,1.1.1.3 + 1 more..."), json!("24h")],
        ),
        ("", "Namespace", json!({"status": {"phase": "Active"}}), vec![json!("x"), json!("Active"), json!("24h")]),
        ("rbac.authorization.k8s.io", "Role", json!({}), vec![json!("x"), json!("2025-12-31T01:00:00Z")]),
    ];
    for (group, kind, mut object, expected) in cases {
        object["metadata"] = meta.clone();
        assert_eq!(row(group, kind, object), expected, "{kind}");
    }
}

#[test]
fn edge_case_cells_match_upstream() {
    let named = |annotation: &str| json!({"name": "x", "annotations": {annotation: "true"}});
    let hosts = |hosts: &[&str]| json!({"spec": {"rules": hosts.iter().map(|host| json!({"host": host})).collect::<Vec<_>>()}});
    let balanced = json!({"ingress": [{"ip": "2.2.2.2"}, {"hostname": "a.example"}, {"ip": "1.1.1.1"}, {"ip": "2.2.2.2"}]});
    let queuing = json!({"queues": 64, "handSize": 6, "queueLengthLimit": 50});
    let selector = json!({"matchLabels": {"a": "b", "c": "d"}, "matchExpressions": [{"key": "e", "operator": "In", "values": ["f", "g"]}]});
    let in_go = "&LabelSelector{MatchLabels:map[string]string{a: b,c: d,},\
        MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:e,Operator:In,Values:[f g],},},}";
    let (core, networking, storage) = ("", "networking.k8s.io", "storage.k8s.io");
    let (policies, flows) = ("admissionregistration.k8s.io", "flowcontrol.apiserver.k8s.io");
    let cases = [
        // Default classes are marked.
        (
            networking,
            "IngressClass",
            json!({"metadata": named("ingressclass.kubernetes.io/is-default-class")}),
            "Name",
            json!("x (default)"),
        ),
        (storage, "StorageClass", json!({"metadata": named("storageclass.kubernetes.io/is-default-class")}), "Name", json!("x (default)")),
        (
            core,
            "Node",
            json!({"status": {"nodeInfo": {"kernelVersion": "6.1", "architecture": "arm64"}}}),
            "Kernel-Version",
            json!("6.1 (arm64)"),
        ),
        // Load balancer addresses are sorted and deduplicated.
        (
            core,
            "Service",
            json!({"spec": {"type": "LoadBalancer", "externalIPs": ["3.3.3.3"]}, "status": {"loadBalancer": balanced}}),
            "External-IP",
            json!("1.1.1.1,2.2.2.2,a.example,3.3.3.3"),
        ),
        (core, "Service", json!({"spec": {"type": "LoadBalancer"}}), "External-IP", json!("<pending>")),
        (networking, "Ingress", json!({"status": {"loadBalancer": balanced}}), "Address", json!("1.1.1.1,2.2.2.2,a.example")),
        (networking, "Ingress", hosts(&["a", "", "b", "c"]), "Hosts", json!("a,b,c")),
        (networking, "Ingress", hosts(&["a", "", "b", "c", ""]), "Hosts", json!("a,b,c + 2 more...")),
        (networking, "Ingress", hosts(&[""]), "Hosts", json!("*")),
        // A selector is sorted by key, and its values are parenthesized.
        (
            networking,
            "NetworkPolicy",
            json!({"spec": {"podSelector": {"matchLabels": {"b": "c"}, "matchExpressions": [{"key": "d", "operator": "In", "values": ["f", "e"]},
                {"key": "a", "operator": "NotIn", "values": ["x"]}, {"key": "g", "operator": "Exists"}, {"key": "h", "operator": "DoesNotExist"}]}}}),
            "Pod-Selector",
            json!("a notin (x),b=c,d in (e,f),g,!h"),
        ),
        (networking, "NetworkPolicy", json!({"spec": {"podSelector": {}}}), "Pod-Selector", json!("<none>")),
        // A map of labels is sorted as text.
        (
            core,
            "Service",
            json!({"spec": {"selector": {"app": "web", "app-tier": "front", "app.example.com/name": "shop"}}}),
            "Selector",
            json!("app-tier=front,app.example.com/name=shop,app=web"),
        ),
        // An empty class differs from an unset one.
        (core, "PersistentVolumeClaim", json!({"spec": {"volumeAttributesClassName": ""}}), "VolumeAttributesClass", json!("")),
        (core, "PersistentVolumeClaim", json!({"spec": {}}), "VolumeAttributesClass", json!("<unset>")),
        // A missing quantity is zero.
        (core, "PersistentVolumeClaim", json!({"spec": {"volumeName": "v"}}), "Capacity", json!("0")),
        (core, "PersistentVolumeClaim", json!({}), "Capacity", json!("")),
        (core, "Endpoints", json!({}), "Endpoints", json!("<none>")),
        (
            core,
            "Endpoints",
            json!({"subsets": [{"notReadyAddresses": [{"ip": "1.1.1.1"}], "ports": [{"port": 80}]}]}),
            "Endpoints",
            json!(""),
        ),
        (
            "discovery.k8s.io",
            "EndpointSlice",
            json!({"ports": [{"name": "web"}, {"port": 80, "name": "a"}, {}]}),
            "Ports",
            json!("web,80,*"),
        ),
        ("discovery.k8s.io", "EndpointSlice", json!({"ports": [{"name": ""}]}), "Ports", json!("<unset>")),
        (
            flows,
            "PriorityLevelConfiguration",
            json!({"spec": {"limited": {"nominalConcurrencyShares": 30, "limitResponse": {"queuing": queuing}}}}),
            "Queues",
            json!(64),
        ),
        (
            flows,
            "PriorityLevelConfiguration",
            json!({"spec": {"exempt": {"nominalConcurrencyShares": 5}}}),
            "NominalConcurrencyShares",
            json!("<none>"),
        ),
        (policies, "ValidatingAdmissionPolicyBinding", json!({"spec": {"paramRef": {"name": "p"}}}), "ParamRef", json!("*/p")),
        (
            policies,
            "MutatingAdmissionPolicyBinding",
            json!({"spec": {"paramRef": {"namespace": "n", "selector": selector}}}),
            "ParamRef",
            json!(in_go),
        ),
        (
            core,
            "ComponentStatus",
            json!({"conditions": [{"type": "Healthy", "status": "False", "message": "m", "error": "e"}]}),
            "Error",
            json!("e"),
        ),
        (
            "resource.k8s.io",
            "ResourceClaim",
            json!({"status": {"allocation": {}, "reservedFor": [{}]}}),
            "State",
            json!("allocated,reserved"),
        ),
        ("resource.k8s.io", "ResourceClaim", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:59:00Z"}}), "State", json!("deleted")),
        (
            "apiregistration.k8s.io",
            "APIService",
            json!({"status": {"conditions": [{"type": "Available", "status": "False"}]}}),
            "Available",
            json!("False"),
        ),
    ];
    for (group, kind, object, column, expected) in cases {
        let table = table(group, kind, &[&object], now());
        let at = table["columnDefinitions"].as_array().unwrap().iter().position(|c| c["name"] == column).unwrap();
        assert_eq!(table["rows"][0]["cells"][at], expected, "{kind} {object}");
    }
}

/// The columns that upstream's `pkg/printers/internalversion/printers.go` defines. `!` marks the format `name`, `*` marks a column for `-o
/// wide`, and a non-string type follows a colon.
const DEFINED: &str = "
APIService = Name! | Service | Available | Age
CSIDriver = Name! | AttachRequired:boolean | PodInfoOnMount:boolean | StorageCapacity:boolean | TokenRequests | RequiresRepublish:boolean | Modes | Age
CSINode = Name! | Drivers:integer | Age
CSIStorageCapacity = Name! | StorageClassName | Capacity
CertificateSigningRequest = Name! | Age | SignerName | Requestor | RequestedDuration | Condition
ClusterTrustBundle = Name! | SignerName
ClusterRoleBinding = Name! | Role | Age | Users* | Groups* | ServiceAccounts*
ComponentStatus = Name! | Status | Message | Error
ConfigMap = Name! | Data | Age
ControllerRevision = Name! | Controller | Revision | Age
CronJob = Name! | Schedule | Timezone | Suspend:boolean | Active:integer | Last Schedule | Age | Containers* | Images* | Selector*
CustomResourceDefinition = Name! | Scope | Versions | Created At:date | Group* | Kind* | ShortNames* | Established:boolean*
DaemonSet = Name! | Desired:integer | Current:integer | Ready:integer | Up-to-date:integer | Available:integer | Node Selector | Age | Containers* | Images* | Selector*
Deployment = Name! | Ready | Up-to-date | Available | Age | Containers* | Images* | Selector*
DeviceClass = Name! | Age
DeviceTaintRule = Name! | Key | Value | Effect | TimeAdded | Age
EndpointSlice = Name! | AddressType | Ports | Endpoints | Age
Endpoints = Name! | Endpoints | Age
Event = Last Seen | Type | Reason | Object | Subobject* | Source* | Message | First Seen* | Count* | Name!*
FlowSchema = Name! | PriorityLevel | MatchingPrecedence | DistinguisherMethod | Age | MissingPL
HorizontalPodAutoscaler = Name! | Reference | Targets | MinPods | MaxPods | Replicas | Age
IPAddress = Name! | ParentRef
Ingress = Name! | Class | Hosts | Address | Ports | Age
IngressClass = Name! | Controller | Parameters | Age
Job = Name! | Status | Completions | Duration | Age | Containers* | Images* | Selector*
Lease = Name! | Holder | Age
MutatingAdmissionPolicy = Name! | Mutations:integer | ParamKind | Age
MutatingAdmissionPolicyBinding = Name! | PolicyName | ParamRef | Age
MutatingWebhookConfiguration = Name! | Webhooks:integer | Age
Namespace = Name! | Status | Age
NetworkPolicy = Name! | Pod-Selector | Age
Node = Name! | Status | Roles | Age | Version | Internal-IP* | External-IP* | OS-Image* | Kernel-Version* | Container-Runtime*
PersistentVolume = Name! | Capacity | Access Modes | Reclaim Policy | Status | Claim | StorageClass | VolumeAttributesClass | Reason | Age | VolumeMode*
PersistentVolumeClaim = Name! | Status | Volume | Capacity | Access Modes | StorageClass | VolumeAttributesClass | Age | VolumeMode*
Pod = Name! | Ready | Status | Restarts | Age | IP* | Node* | Nominated Node* | Readiness Gates*
PodCertificateRequest = Name! | PodName | ServiceAccountName | NodeName | SignerName | State | UnverifiedUserAnnotations
PodDisruptionBudget = Name! | Min Available | Max Unavailable | Allowed Disruptions:integer | Age
PodTemplate = Name! | Containers | Images | Pod Labels
PriorityClass = Name! | Value:integer | Global-Default:boolean | Age | PreemptionPolicy
PriorityLevelConfiguration = Name! | Type | NominalConcurrencyShares | Queues | HandSize | QueueLengthLimit | Age
ReplicaSet = Name! | Desired:integer | Current:integer | Ready:integer | Age | Containers* | Images* | Selector*
ReplicationController = Name! | Desired:integer | Current:integer | Ready:integer | Age | Containers* | Images* | Selector*
ResourceClaim = Name! | State | Age
ResourceClaimTemplate = Name! | Age
ResourceQuota = Name! | Request | Limit | Age
ResourceSlice = Name! | Node | Driver | Pool | Age
RoleBinding = Name! | Role | Age | Users* | Groups* | ServiceAccounts*
RuntimeClass = Name! | Handler | Age
Scale = Name | Desired:integer | Available:integer | Age
Secret = Name! | Type | Data | Age
Service = Name! | Type | Cluster-IP | External-IP | Port(s) | Age | Selector*
ServiceAccount = Name! | Age
ServiceCIDR = Name! | CIDRs | Age
StatefulSet = Name! | Ready | Age | Containers* | Images*
StorageClass = Name! | Provisioner | ReclaimPolicy | VolumeBindingMode | AllowVolumeExpansion | Age
StorageVersionMigration = Name! | Resource | Status
ValidatingAdmissionPolicy = Name! | Validations:integer | ParamKind | Age
ValidatingAdmissionPolicyBinding = Name! | PolicyName | ParamRef | Age
ValidatingWebhookConfiguration = Name! | Webhooks:integer | Age
VolumeAttachment = Name! | Attacher! | PV | Node | Attached:boolean | Age
VolumeAttributesClass = Name! | DriverName | Age
";

#[test]
fn columns_are_those_of_upstream() {
    let defined: HashMap<&str, &str> = DEFINED.lines().filter_map(|line| line.split_once(" = ")).collect();
    let column = |column: &Value| {
        let kind = column["type"].as_str().filter(|kind| *kind != "string").map_or_else(String::new, |kind| format!(":{kind}"));
        let (format, wide) = (if column["format"] == "name" { "!" } else { "" }, if column["priority"] == 1 { "*" } else { "" });
        format!("{}{kind}{format}{wide}", column["name"].as_str().unwrap())
    };
    let kinds = crate::catalog().resources().map(|resource| (&*resource.group, &*resource.kind));
    for (group, kind) in kinds.chain([("autoscaling", "Scale")]) {
        let table = table(group, kind, &[], now());
        let columns: Vec<String> = table["columnDefinitions"].as_array().unwrap().iter().map(column).collect();
        // Kinds without their own columns show the creation time.
        assert_eq!(columns.join(" | "), *defined.get(kind).unwrap_or(&"Name! | Created At:date"), "{group}/{kind}");
    }
}

#[test]
fn flow_schemas_are_sorted_by_precedence() {
    let schema = |name: &str, precedence: u32| json!({"metadata": {"name": name}, "spec": {"matchingPrecedence": precedence}});
    let (a, b, c) = (schema("a", 900), schema("b", 1), schema("c", 1));
    assert_eq!(sort_for_display("flowcontrol.apiserver.k8s.io", "FlowSchema", &[&a, &c, &b]), [&b, &c, &a]);
    assert_eq!(sort_for_display("", "ConfigMap", &[&a, &c, &b]), [&a, &c, &b]);
}

/// kubectl treats the first column with this format as the name, and prefixes the kind when it prints several kinds.
#[test]
fn kubectl_finds_the_name_of_every_kind() {
    for resource in crate::catalog().resources() {
        let table = table(&resource.group, &resource.kind, &[], now());
        let name = table["columnDefinitions"].as_array().unwrap().iter().find(|column| column["format"] == "name");
        assert_eq!(name.map(|column| &column["name"]), Some(&json!("Name")), "{}", resource.kind);
    }
}

#[test]
fn events_print_in_either_form() {
    let core = json!({"metadata": {"name": "e"}, "type": "Normal", "reason": "Started", "message": "m\n", "count": 2, "involvedObject": {"kind": "Pod", "name": "p"},
        "source": {"component": "kubelet", "host": "n"}, "firstTimestamp": "2026-01-01T00:50:00Z", "lastTimestamp": "2026-01-01T00:59:30Z"});
    assert_eq!(row("", "Event", core), cells(json!(["30s", "Normal", "Started", "pod/p", "", "kubelet, n", "m", "10m", 2, "e"])));
    let new = json!({"metadata": {"name": "e"}, "type": "Normal", "reason": "Started", "note": "m", "regarding": {"kind": "Pod", "name": "p"}, "reportingController": "c", "eventTime": "2026-01-01T00:59:00.000000Z"});
    assert_eq!(row("events.k8s.io", "Event", new), cells(json!(["60s", "Normal", "Started", "pod/p", "", "c", "m", "60s", 1, "e"])));
}

#[test]
fn every_column_is_described() {
    let mut missing = Vec::new();
    for resource in crate::catalog().resources() {
        let table = table(&resource.group, &resource.kind, &[], now());
        for column in table["columnDefinitions"].as_array().unwrap() {
            if column["description"].as_str().is_none_or(str::is_empty) {
                missing.push(format!("{} {}", resource.kind, column["name"]));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new(), "not in tables/columns");
    let scale = table("autoscaling", "Scale", &[], now());
    assert!(scale["columnDefinitions"].as_array().unwrap().iter().all(|column| column["description"] != ""), "{scale}");
}

#[test]
fn only_the_effective_default_class_is_marked() {
    let class = |name: &str, day: u8, is_default: bool| {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": is_default.to_string()});
        json!({"metadata": {"name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"), "annotations": annotations}})
    };
    let classes = [&class("a", 1, true), &class("b", 2, true), &class("c", 2, true), &class("d", 3, false)];
    let table = table("storage.k8s.io", "StorageClass", &classes, Timestamp::from_seconds(0));
    assert_eq!([0, 1, 2, 3].map(|row| &table["rows"][row]["cells"][0]), ["a", "b (default)", "c", "d"]);
}
