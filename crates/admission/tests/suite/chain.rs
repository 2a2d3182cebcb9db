//! The mutations and rejection messages of the default chain.

use crate::fake_cluster::{FakeCluster, TestRequest, admit, admit_with, pod};
use serde_json::{Value, json};
use tricorn_admission::{Chain, Operation};
use tricorn_meta::UserInfo;

fn rejection_message(cluster: &FakeCluster, request: TestRequest<'_>) -> String {
    admit(cluster, request).unwrap_err().message().to_owned()
}

/// The rejection message, or an empty string if the request is admitted.
fn rejection_or_empty(cluster: &FakeCluster, request: TestRequest<'_>) -> String {
    admit(cluster, request).map_or_else(|rejection| rejection.message().to_owned(), |_| String::new())
}

fn node(name: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{name}"), ["system:nodes", "system:authenticated"])
}

#[test]
fn plugins_run_in_the_order_of_kube_apiserver() {
    let order = [
        "NamespaceLifecycle",
        "LimitRanger",
        "ServiceAccount",
        "NodeRestriction",
        "TaintNodesByCondition",
        "PodSecurity",
        "Priority",
        "DefaultTolerationSeconds",
        "DefaultStorageClass",
        "StorageObjectInUseProtection",
        "PersistentVolumeClaimResize",
        "RuntimeClass",
        "CertificateApproval",
        "CertificateSigning",
        "ClusterTrustBundleAttest",
        "CertificateSubjectRestriction",
        "DefaultIngressClass",
        "PodTopologyLabels",
        "NodeDeclaredFeatureValidator",
        "PodResizeValidator",
        "ResourceQuota",
    ];
    assert_eq!(Chain::builtin().names(), order);
}

#[test]
fn a_minimal_pod_gets_account_token_priority_and_tolerations() {
    let (pod, warnings) = admit(&FakeCluster::new(), TestRequest::create("", "pods", pod("p"))).unwrap();
    assert!(warnings.is_empty());
    let spec = &pod["spec"];
    assert_eq!(
        (&spec["serviceAccountName"], &spec["serviceAccount"], &spec["priority"]),
        (&json!("default"), &json!("default"), &json!(0))
    );
    assert_eq!(spec["preemptionPolicy"], "PreemptLowerPriority");
    let volume = spec["volumes"][0]["name"].as_str().unwrap();
    assert!(volume.starts_with("kube-api-access-") && volume.len() == "kube-api-access-".len() + 5, "{volume}");
    assert_eq!(spec["volumes"][0]["projected"]["sources"][0], json!({"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}}));
    assert_eq!(
        spec["containers"][0]["volumeMounts"],
        json!([{"name": volume, "readOnly": true, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}])
    );
    let tolerated: Vec<&Value> = spec["tolerations"].as_array().unwrap().iter().map(|t| &t["key"]).collect();
    assert_eq!(tolerated, ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]);
    let (again, _) = admit(&FakeCluster::new(), TestRequest::create("", "pods", pod.clone())).unwrap();
    assert_eq!(again, pod, "admission changes nothing the second time");
}

#[test]
fn automount_can_be_switched_off_by_account_and_back_on_by_pod() {
    let cluster = FakeCluster::new();
    cluster.put("", "serviceaccounts", json!({"metadata": {"name": "default", "namespace": "a"}, "automountServiceAccountToken": false, "imagePullSecrets": [{"name": "s"}]}));
    let (bare, _) = admit(&cluster, TestRequest::create("", "pods", pod("p"))).unwrap();
    assert!(bare["spec"].get("volumes").is_none());
    assert_eq!(bare["spec"]["imagePullSecrets"], json!([{"name": "s"}]));
    let mut requesting = pod("p");
    requesting["spec"]["automountServiceAccountToken"] = json!(true);
    assert!(admit(&cluster, TestRequest::create("", "pods", requesting)).unwrap().0["spec"].get("volumes").is_some());
}

#[test]
fn missing_terminating_and_system_namespaces_are_protected() {
    let cluster = FakeCluster::new();
    let mut elsewhere = pod("p");
    elsewhere["metadata"]["namespace"] = json!("b");
    assert_eq!(rejection_message(&cluster, TestRequest::create("", "pods", elsewhere)), "namespaces \"b\" not found");
    cluster.put("", "namespaces", json!({"metadata": {"name": "a"}, "status": {"phase": "Terminating"}}));
    let status = admit(&cluster, TestRequest::create("", "pods", pod("p"))).unwrap_err();
    assert_eq!(status.message(), "pods \"p\" is forbidden: unable to create new content in namespace a because it is being terminated");
    assert_eq!(status.details().unwrap().causes[0].reason, "NamespaceTerminating");
    let delete =
        |name| TestRequest { operation: Operation::Delete, new: None, ..TestRequest::create("", "namespaces", json!({})) }.named(name);
    assert_eq!(
        rejection_message(&cluster, delete("kube-system")),
        "namespaces \"kube-system\" is forbidden: this namespace may not be deleted"
    );
    assert!(admit(&cluster, delete("a")).is_ok());
}

#[test]
fn the_service_account_must_exist() {
    let mut missing = pod("p");
    missing["spec"]["serviceAccountName"] = json!("x");
    assert_eq!(
        rejection_message(&FakeCluster::new(), TestRequest::create("", "pods", missing)),
        "pods \"p\" is forbidden: error looking up service account a/x: serviceaccount \"x\" not found"
    );
}

#[test]
fn an_account_may_limit_the_secrets_of_its_pods() {
    secrets_are_limited_by("true");
    secrets_are_limited_by("True");
}

fn secrets_are_limited_by(word: &str) {
    let cluster = FakeCluster::new();
    let metadata = json!({"name": "default", "namespace": "a", "annotations": {"kubernetes.io/enforce-mountable-secrets": word}});
    cluster.put("", "serviceaccounts", json!({"metadata": metadata, "secrets": [{"name": "own"}]}));
    let container = |secret: &str, way: &str| match way {
        "env" => json!({"name": "c", "env": [{"name": "E", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}]}),
        _ => json!({"name": "c", "envFrom": [{"secretRef": {"name": secret}}]}),
    };
    let why = "referencing secret.secretName=\"other\" is not allowed because service account default does not reference that secret";
    for (kind, list, subresource) in [
        ("init container", "initContainers", ""),
        ("container", "containers", ""),
        ("ephemeral container", "ephemeralContainers", "ephemeralcontainers"),
    ] {
        for (way, expected) in [("env", "envVar E"), ("envFrom", "envFrom")] {
            let request = |secret: &str| {
                let mut new = pod("p");
                new["spec"]["serviceAccountName"] = json!("default");
                let old = new.clone();
                new["spec"][list] = json!([container(secret, way)]);
                if subresource.is_empty() {
                    TestRequest::create("", "pods", new)
                } else {
                    TestRequest::update("", "pods", subresource, old, new)
                }
            };
            assert!(admit(&cluster, request("own")).is_ok(), "{list} {way}");
            let rejection = rejection_message(&cluster, request("other"));
            assert!(rejection.ends_with(&format!("{kind} c with {expected} {why}")), "{rejection}");
        }
    }
    // A mirror pod has no service account, and the check applies to any user.
    let mut mirror = pod("m");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    mirror["spec"]["containers"] = json!([container("own", "env")]);
    assert!(rejection_message(&cluster, TestRequest::create("", "pods", mirror)).contains("a mirror pod may not reference secrets"));
}

#[test]
fn containers_times_limit_range_amounts_is_bounded() {
    let cluster = FakeCluster::new();
    let defaults: Value = (0..1000).map(|number| (format!("a.example/r{number}"), "1")).collect();
    let spec = json!({"limits": [{"type": "Container", "default": defaults}]});
    cluster.put("", "limitranges", json!({"metadata": {"name": "l", "namespace": "a"}, "spec": spec}));
    let mut new = pod("p");
    new["spec"]["containers"][0]["name"] = "c".repeat(1 << 20).into();
    let (done, _) = admit(&cluster, TestRequest::create("", "pods", new.clone())).unwrap();
    assert!(done["metadata"]["annotations"].to_string().len() < 1 << 20, "a long name is not repeated");
    new["spec"]["containers"] = (0..101).map(|number| json!({"name": format!("c{number}")})).collect();
    assert!(rejection_message(&cluster, TestRequest::create("", "pods", new)).contains("101 containers times 1000 amounts"));
}

#[test]
fn limit_ranges_set_defaults_and_enforce_bounds() {
    let cluster = FakeCluster::new();
    cluster.put(
        "",
        "limitranges",
        json!({"metadata": {"name": "l", "namespace": "a"}, "spec": {"limits": [
        {"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}}]}}),
    );
    let (done, _) = admit(&cluster, TestRequest::create("", "pods", pod("p"))).unwrap();
    assert_eq!(done["spec"]["containers"][0]["resources"], json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "500m"}}));
    assert_eq!(
        done["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu request for container c; cpu limit for container c"
    );
    let mut large = pod("p");
    large["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}, "requests": {"cpu": "2"}});
    assert!(
        rejection_message(&cluster, TestRequest::update("", "pods", "resize", done, large.clone()))
            .contains("maximum cpu usage per Container is 1")
    );
    assert_eq!(
        rejection_message(&cluster, TestRequest::create("", "pods", large)),
        "pods \"p\" is forbidden: maximum cpu usage per Container is 1, but limit is 2"
    );
}

#[test]
fn pod_security_by_namespace_label() {
    let mut cluster = FakeCluster::new();
    let mut privileged = pod("p");
    privileged["spec"]["containers"][0]["securityContext"] = json!({"privileged": true});
    assert!(admit(&cluster, TestRequest::create("", "pods", privileged.clone())).is_ok());
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/warn": "restricted"});
    cluster.put("", "namespaces", json!({"metadata": {"name": "a", "labels": labels}}));
    // The first pods may arrive before the namespace is in the cache.
    for is_cache_stale in [true, false] {
        cluster.is_cache_stale = is_cache_stale;
        assert_eq!(
            rejection_message(&cluster, TestRequest::create("", "pods", privileged.clone())),
            "pods \"p\" is forbidden: violates PodSecurity \"baseline:latest\": privileged (container \"c\" must not set securityContext.privileged=true)"
        );
    }
    let mut violating = pod("p");
    violating["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"host": "127.0.0.1", "port": 22}});
    assert!(
        rejection_message(&cluster, TestRequest::create("", "pods", violating))
            .ends_with(r#"(container "c" uses probe or lifecycle host "127.0.0.1")"#)
    );
    let (_, warnings) = admit(&cluster, TestRequest::create("", "pods", pod("p"))).unwrap();
    assert!(warnings[0].starts_with("would violate PodSecurity \"restricted:latest\": allowPrivilegeEscalation != false"), "{warnings:?}");
    let deployment =
        json!({"metadata": {"namespace": "a", "name": "d"}, "spec": {"template": {"spec": {"hostNetwork": true, "containers": []}}}});
    let (_, warnings) = admit(&cluster, TestRequest::create("apps", "deployments", deployment)).unwrap();
    assert!(warnings[0].contains("host namespaces (hostNetwork=true)"));
}

#[test]
fn a_stricter_policy_warns_about_the_first_3000_pods_only() {
    let cluster = FakeCluster::new();
    for number in 0..3001 {
        let mut violating = pod(&format!("p{number:04}"));
        violating["spec"]["hostPID"] = json!(true);
        cluster.put("", "pods", violating);
    }
    let namespace = |level: &str| json!({"metadata": {"name": "a", "labels": {"pod-security.kubernetes.io/enforce": level}}});
    let (_, warnings) = admit(&cluster, TestRequest::update("", "namespaces", "", namespace("privileged"), namespace("baseline"))).unwrap();
    assert_eq!(warnings[0], "new PodSecurity enforce level only checked against the first 3000 of 3001 existing pods");
    assert_eq!(warnings[2..], ["p0000 (and 2999 other pods): host namespaces"]);
}

#[test]
fn priorities_are_resolved() {
    let cluster = FakeCluster::new();
    let with = |class: &str| {
        let mut pod = pod("p");
        pod["spec"]["priorityClassName"] = json!(class);
        TestRequest::create("", "pods", pod)
    };
    assert_eq!(admit(&cluster, with("system-node-critical")).unwrap().0["spec"]["priority"], 2_000_001_000);
    assert_eq!(rejection_message(&cluster, with("x")), "pods \"p\" is forbidden: no PriorityClass with name x was found");
    let class = json!({"metadata": {"name": "high"}, "value": 7, "globalDefault": true, "preemptionPolicy": "Never"});
    cluster.put("scheduling.k8s.io", "priorityclasses", class);
    let (done, _) = admit(&cluster, TestRequest::create("", "pods", pod("p"))).unwrap();
    assert_eq!(
        (&done["spec"]["priorityClassName"], &done["spec"]["priority"], &done["spec"]["preemptionPolicy"]),
        (&json!("high"), &json!(7), &json!("Never"))
    );
    let mut sent = pod("p");
    sent["spec"]["priority"] = json!(9);
    assert!(
        rejection_message(&cluster, TestRequest::create("", "pods", sent))
            .contains("the integer value of priority (9) must not be provided in pod spec; priority admission controller computed 7")
    );
    let second = json!({"metadata": {"name": "other"}, "value": 1, "globalDefault": true});
    assert!(
        rejection_message(&cluster, TestRequest::create("scheduling.k8s.io", "priorityclasses", second))
            .contains("PriorityClass high is already marked as default")
    );
    let deleted = |name| {
        TestRequest { operation: Operation::Delete, new: None, ..TestRequest::create("scheduling.k8s.io", "priorityclasses", json!({})) }
            .named(name)
    };
    assert!(rejection_message(&cluster, deleted("system-node-critical")).contains("this is a system priority class and cannot be deleted"));
    assert!(admit(&cluster, deleted("high")).is_ok());
}

#[test]
fn storage_defaults_and_protection() {
    let cluster = FakeCluster::new();
    let class = |name: &str, created: &str, expand: bool| json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}, "allowVolumeExpansion": expand});
    cluster.put("storage.k8s.io", "storageclasses", class("old", "2020-01-01T00:00:00Z", false));
    cluster.put("storage.k8s.io", "storageclasses", class("new", "2024-01-01T00:00:00Z", true));
    let claim = json!({"metadata": {"namespace": "a", "name": "c"}, "spec": {"resources": {"requests": {"storage": "1Gi"}}}});
    let (done, _) = admit(&cluster, TestRequest::create("", "persistentvolumeclaims", claim)).unwrap();
    assert_eq!(
        (&done["spec"]["storageClassName"], &done["metadata"]["finalizers"]),
        (&json!("new"), &json!(["kubernetes.io/pvc-protection"]))
    );
    let mut larger = done.clone();
    larger["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
    let resize = |old: &Value, new: &Value| TestRequest::update("", "persistentvolumeclaims", "", old.clone(), new.clone());
    assert!(rejection_message(&cluster, resize(&done, &larger)).ends_with("Only bound persistent volume claims can be expanded"));
    let mut bound = done.clone();
    bound["status"] = json!({"phase": "Bound"});
    assert!(admit(&cluster, resize(&bound, &larger)).is_ok());
    larger["spec"]["storageClassName"] = json!("old");
    assert!(rejection_message(&cluster, resize(&bound, &larger)).contains("only dynamically provisioned pvc can be resized"));
}

#[test]
fn quotas_are_charged_and_enforced() {
    let cluster = FakeCluster::new();
    let hard = json!({"pods": "2", "requests.cpu": "1"});
    cluster.put(
        "",
        "resourcequotas",
        json!({"metadata": {"name": "q", "namespace": "a", "resourceVersion": 1}, "spec": {"hard": hard},
        "status": {"hard": hard, "used": {"pods": "0", "requests.cpu": "0"}}}),
    );
    assert_eq!(
        rejection_message(&cluster, TestRequest::create("", "pods", pod("p"))),
        "pods \"p\" is forbidden: failed quota: q: must specify requests.cpu for: c"
    );
    let sized = |name: &str, cpu: &str| {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        TestRequest::create("", "pods", pod)
    };
    admit(&cluster, sized("p1", "600m")).unwrap();
    let used = cluster.read("", "resourcequotas", "a", "q").unwrap()["status"]["used"].clone();
    assert_eq!(used, json!({"pods": "1", "requests.cpu": "600m"}));
    assert_eq!(
        rejection_message(&cluster, sized("p2", "600m")),
        "pods \"p2\" is forbidden: exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=600m, limited: requests.cpu=1"
    );
    admit(&cluster, sized("p3", "100m")).unwrap();
    assert!(rejection_message(&cluster, sized("p4", "1m")).contains("exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2"));
}

#[test]
fn a_resize_must_suit_the_node_of_its_pod() {
    let cluster = FakeCluster::new();
    let status = json!({"allocatable": {"cpu": "2"}, "declaredFeatures": ["InPlacePodLevelResourcesVerticalScaling"]});
    cluster.put("", "nodes", json!({"metadata": {"name": "w1"}, "status": status}));
    let resize = |node: &str, place: &str, cpu: &str| {
        let mut old = pod("p");
        (old["spec"]["nodeName"], old["spec"]["initContainers"]) = (node.into(), json!([{"name": "i"}]));
        let mut new = old.clone();
        new.pointer_mut(place).unwrap()["resources"] = json!({"requests": {"cpu": cpu}});
        admit(&cluster, TestRequest::update("", "pods", "resize", old, new)).err()
    };
    for (node, place, cpu) in [("w1", "/spec/containers/0", "2"), ("w1", "/spec", "1"), ("", "/spec/initContainers/0", "9")] {
        assert!(resize(node, place, cpu).is_none(), "{place}");
    }
    let too_large = resize("w1", "/spec/containers/0", "2001m").unwrap();
    assert!(too_large.message().ends_with("node didn't have enough allocatable resources: cpu, requested: 2001, allocatable: 2000"));
    assert_eq!((too_large.code(), too_large.details().unwrap().causes[0].reason.as_str()), (403, "NodeCapacity"));
    assert!(
        resize("w1", "/spec/initContainers/0", "1").unwrap().message().contains("features InPlacePodVerticalScalingInitContainers which")
    );
    assert!(resize("gone", "/spec", "1").unwrap().message().ends_with("node \"gone\" not found"));
}

#[test]
fn updates_cannot_bypass_a_quota() {
    let cluster = FakeCluster::new();
    let quota = |name: &str, scope: &str, hard: Value| {
        let spec = json!({"hard": hard, "scopes": [scope]});
        json!({"metadata": {"name": name, "namespace": "a", "resourceVersion": 1}, "spec": spec, "status": {"hard": hard, "used": hard}})
    };
    cluster.put("", "resourcequotas", quota("brief", "Terminating", json!({"pods": "0"})));
    cluster.put("", "resourcequotas", quota("lasting", "NotTerminating", json!({"requests.cpu": "2"})));
    let with = |cpu: &str, field: &str, value: Value| {
        let mut pod = pod("p");
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        pod["spec"][field] = value;
        pod
    };
    let ends = TestRequest::update("", "pods", "", with("2", "hostname", "h".into()), with("2", "activeDeadlineSeconds", 9.into()));
    assert!(rejection_message(&cluster, ends).contains("exceeded quota: brief, requested: pods=1"));
    let shrinks = TestRequest::update("", "pods", "resize", with("2", "hostname", "h".into()), with("1", "hostname", "h".into()));
    assert_eq!(rejection_or_empty(&cluster, shrinks), "");
    assert_eq!(cluster.read("", "resourcequotas", "a", "lasting").unwrap()["status"]["used"], json!({"requests.cpu": "2"}));
}

#[test]
fn a_claim_that_violates_the_limits_can_still_be_deleted() {
    let cluster = FakeCluster::new();
    let limits = json!([{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}]);
    cluster.put("", "limitranges", json!({"metadata": {"name": "l", "namespace": "a"}, "spec": {"limits": limits}}));
    let mut claim = json!({"metadata": {"name": "c", "namespace": "a"}, "spec": {"resources": {"requests": {"storage": "10Gi"}}}});
    let updated =
        |claim: &Value| rejection_or_empty(&cluster, TestRequest::update("", "persistentvolumeclaims", "", claim.clone(), claim.clone()));
    assert!(updated(&claim).contains("maximum storage usage"));
    claim["metadata"]["deletionTimestamp"] = "2026-01-02T03:04:05Z".into();
    assert_eq!(updated(&claim), "");
}

#[test]
fn a_node_can_write_only_its_own_objects() {
    let cluster = FakeCluster::new();
    let volume = json!({"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}});
    let spec = json!({"nodeName": "n1", "serviceAccountName": "default", "volumes": [volume]});
    let running = json!({"metadata": {"namespace": "a", "name": "p", "uid": "u"}, "spec": spec});
    cluster.put("", "pods", running.clone());
    let mut status = running.clone();
    status["status"] = json!({"phase": "Running"});
    let report = || TestRequest::update("", "pods", "status", running.clone(), status.clone());
    assert!(admit(&cluster, report().by(node("n1"))).is_ok());
    assert!(
        rejection_message(&cluster, report().by(node("n2")))
            .contains("node \"n2\" can only update pod status for pods with spec.nodeName set to itself")
    );
    // A node may read the claims in its pods' status, so it must not choose them.
    for (field, value, expected) in [
        ("resourceClaimStatuses", json!([{"name": "c", "resourceClaimName": "of-others"}]), "resource claim statues"),
        ("extendedResourceClaimStatus", json!({"resourceClaimName": "of-others"}), "extended resource claim status"),
        ("nodeAllocatableResourceClaimStatuses", json!([{"resourceClaimName": "of-others"}]), "node allocatable resource claim statuses"),
    ] {
        let mut claiming = status.clone();
        claiming["status"][field] = value;
        let request = TestRequest::update("", "pods", "status", running.clone(), claiming).by(node("n1"));
        assert!(rejection_message(&cluster, request).contains(&format!("node \"n1\" cannot update {expected}")));
    }

    let own = json!({"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": "n1"}}});
    let (made, _) = admit(&cluster, TestRequest::create("", "nodes", own.clone()).by(node("n1"))).unwrap();
    assert_eq!(made["spec"]["taints"], json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]));
    assert!(
        rejection_message(&cluster, TestRequest::create("", "nodes", own.clone()).by(node("n2")))
            .contains("node \"n2\" is not allowed to modify node \"n1\"")
    );
    let mut labelled = own.clone();
    labelled["metadata"]["labels"]["node-role.kubernetes.io/control-plane"] = json!("");
    assert!(
        rejection_message(&cluster, TestRequest::create("", "nodes", labelled).by(node("n1")))
            .contains("is not allowed to set the following labels: node-role.kubernetes.io/control-plane")
    );
    let mut untainted = made.clone();
    untainted["spec"]["taints"] = json!([]);
    assert!(
        rejection_message(&cluster, TestRequest::update("", "nodes", "", made, untainted).by(node("n1")))
            .contains("node \"n1\" is not allowed to modify taints")
    );

    let token = |uid: &str| json!({"metadata": {"namespace": "a"}, "spec": {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": uid}}});
    let request = |object: Value, by: &str| {
        TestRequest { subresource: "token", ..TestRequest::create("", "serviceaccounts", object) }.named("default").by(node(by))
    };
    assert!(admit(&cluster, request(token("u"), "n1")).is_ok());
    assert!(
        rejection_message(&cluster, request(token("u"), "n2"))
            .contains("node requested token bound to a pod scheduled on a different node")
    );
    assert!(rejection_message(&cluster, request(token("v"), "n1")).contains("does not match the UID in record"));
    assert!(
        rejection_message(&cluster, request(json!({"metadata": {"namespace": "a"}}), "n1"))
            .contains("node requested token not bound to a pod")
    );
    assert!(rejection_message(&cluster, TestRequest::create("", "pods", pod("x")).by(node("n1"))).contains("can only create mirror pods"));
}

#[test]
fn a_mirror_pod_must_be_owned_by_its_node() {
    let cluster = FakeCluster::new();
    cluster.put("", "nodes", json!({"metadata": {"name": "n1", "uid": "u"}}));
    let own = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u", "controller": true});
    let with = |field: &str, value: Value| {
        let mut other = own.clone();
        other[field] = value;
        vec![other]
    };
    let itself = "node \"n1\" can only create pods with an owner reference set to itself";
    for (owners, why) in [
        (vec![own.clone()], ""),
        (vec![], itself),
        (with("name", json!("n2")), itself),
        (with("kind", json!("Pod")), itself),
        (vec![own.clone(), own.clone()], "node \"n1\" can only create pods with a single owner reference set to itself"),
        (with("controller", json!(false)), "node \"n1\" can only create pods with a controller owner reference set to itself"),
        (with("blockOwnerDeletion", json!(true)), "node \"n1\" must not set blockOwnerDeletion on an owner reference"),
        (with("uid", json!("v")), "node n1 UID mismatch: expected v got u"),
    ] {
        let annotations = json!({"kubernetes.io/config.mirror": "x"});
        let metadata = json!({"namespace": "a", "name": "m", "annotations": annotations, "ownerReferences": owners});
        let mirror = json!({"metadata": metadata, "spec": {"nodeName": "n1", "containers": []}});
        let found = rejection_or_empty(&cluster, TestRequest::create("", "pods", mirror).by(node("n1")));
        assert!(found.ends_with(why) && found.is_empty() == why.is_empty(), "{owners:?}: {found}");
    }
}

#[test]
fn a_node_gets_tokens_only_for_the_audiences_of_its_pods() {
    let mut cluster = FakeCluster::new();
    let token = |wanted: Value| json!({"projected": {"sources": [{"configMap": {}}, {"serviceAccountToken": wanted}]}});
    let volumes = json!([
        token(json!({"path": "t"})),
        token(json!({"path": "t", "audience": "vault"})),
        {"csi": {"driver": "inline.example"}},
        {"persistentVolumeClaim": {"claimName": "c"}},
        {"name": "own", "ephemeral": {"volumeClaimTemplate": {}}},
    ]);
    let run = |cluster: &FakeCluster, name: &str, volumes: Value| {
        let spec = json!({"nodeName": "n1", "serviceAccountName": "default", "volumes": volumes});
        cluster.put("", "pods", json!({"metadata": {"namespace": "a", "name": name, "uid": "u"}, "spec": spec}));
    };
    run(&cluster, "p", volumes);
    for (claim, volume, source) in
        [("c", "v", json!({"csi": {"driver": "claimed.example"}})), ("p-own", "w", json!({"awsElasticBlockStore": {"volumeID": "x"}}))]
    {
        cluster.put("", "persistentvolumeclaims", json!({"metadata": {"namespace": "a", "name": claim}, "spec": {"volumeName": volume}}));
        cluster.put("", "persistentvolumes", json!({"metadata": {"name": volume}, "spec": source}));
    }
    for (driver, audience) in [("inline.example", "inline"), ("claimed.example", "claimed"), ("ebs.csi.aws.com", "old")] {
        let spec = json!({"tokenRequests": [{"audience": audience}]});
        cluster.put("storage.k8s.io", "csidrivers", json!({"metadata": {"name": driver}, "spec": spec}));
    }
    let request = |pod: &str, audiences: &[&str]| {
        let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": pod, "uid": "u"});
        let request = json!({"metadata": {"namespace": "a"}, "spec": {"audiences": audiences, "boundObjectRef": bound}});
        TestRequest { subresource: "token", ..TestRequest::create("", "serviceaccounts", request) }.named("default").by(node("n1"))
    };
    let shop = "system:node:n1 is not authorized to request tokens for audience \"shop\"";
    for (audiences, why) in [
        (vec![], ""),
        (vec!["vault"], ""),
        (vec!["inline"], ""),
        (vec!["claimed"], ""),
        (vec!["old"], ""),
        (vec!["shop"], shop),
        (vec!["vault", "inline"], "node may only request 0 or 1 audiences"),
    ] {
        let found = rejection_or_empty(&cluster, request("p", &audiences));
        assert!(found.ends_with(why) && found.is_empty() == why.is_empty(), "{audiences:?}: {found}");
    }
    run(&cluster, "q", json!([{"persistentVolumeClaim": {"claimName": "lost"}}]));
    let why = "error validating audience \"shop\": persistentvolumeclaim \"lost\" not found";
    assert!(rejection_message(&cluster, request("q", &["shop"])).ends_with(why));

    let rules = json!([{"apiGroups": [""], "resources": ["shop"], "verbs": ["request-serviceaccounts-token-audience"]}]);
    cluster.authorizer.apply("ClusterRole", &json!({"metadata": {"name": "r"}, "rules": rules}));
    let subjects = json!([{"kind": "Group", "name": "system:nodes"}]);
    let binding = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": subjects});
    cluster.authorizer.apply("ClusterRoleBinding", &binding);
    assert_eq!(rejection_or_empty(&cluster, request("p", &["shop"])), "");
}

#[test]
fn certificates_need_permission_for_the_signer() {
    let mut cluster = FakeCluster::new();
    let csr = json!({"metadata": {"name": "c"}, "spec": {"signerName": "example.com/s"}});
    let request = || TestRequest::update("certificates.k8s.io", "certificatesigningrequests", "approval", csr.clone(), csr.clone());
    assert!(rejection_message(&cluster, request()).contains("user not permitted to approve requests with signerName \"example.com/s\""));
    let rules =
        json!([{"apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": ["example.com/*"], "verbs": ["approve"]}]);
    cluster.authorizer.apply("ClusterRole", &json!({"metadata": {"name": "r"}, "rules": rules}));
    let binding =
        json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "me"}]});
    cluster.authorizer.apply("ClusterRoleBinding", &binding);
    assert!(admit(&cluster, request()).is_ok());
    let mut signed = csr.clone();
    signed["status"] = json!({"certificate": "eA=="});
    let sign = TestRequest::update("certificates.k8s.io", "certificatesigningrequests", "status", csr.clone(), signed);
    assert!(rejection_message(&cluster, sign).contains("user not permitted to sign requests with signerName"));
}

fn signing(signer: &str, part: rcgen::DnType, value: rcgen::DnValue) -> TestRequest<'static> {
    use base64::Engine;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(part, value);
    let pem = params.serialize_request(&key).unwrap().pem().unwrap();
    let encoded = base64::engine::general_purpose::STANDARD.encode(pem);
    let csr = json!({"metadata": {"name": "c"}, "spec": {"signerName": signer, "request": encoded}});
    TestRequest::create("certificates.k8s.io", "certificatesigningrequests", csr)
}

#[test]
fn a_node_cannot_request_the_certificate_of_another_node() {
    let request_csr = |signer, name: &str| {
        rejection_or_empty(&FakeCluster::new(), signing(signer, rcgen::DnType::CommonName, name.into()).by(node("w1")))
    };
    assert_eq!([request_csr("kubernetes.io/kubelet-serving", "system:node:w1"), request_csr("example.com/s", "system:node:w2")], ["", ""]);
    assert!(request_csr("kubernetes.io/kubelet-serving", "system:node:w2").ends_with("can only create a node CSR with CN=system:node:w1"));
}

#[test]
fn client_certificates_for_system_masters_are_rejected() {
    let request = |organization| signing("kubernetes.io/kube-apiserver-client", rcgen::DnType::OrganizationName, organization);
    assert!(admit(&FakeCluster::new(), request("devs".into())).is_ok());
    assert!(
        rejection_message(&FakeCluster::new(), request("system:masters".into()))
            .contains("use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed")
    );
    let unread = rcgen::DnValue::BmpString(rcgen::string::BmpString::try_from("system:masters").unwrap());
    assert!(rejection_message(&FakeCluster::new(), request(unread)).contains("unable to parse csr"));
}

#[test]
fn a_runtime_class_adds_overhead_and_node_selector() {
    let cluster = FakeCluster::new();
    let mut requesting = pod("p");
    requesting["spec"]["runtimeClassName"] = json!("vm");
    assert!(
        rejection_message(&cluster, TestRequest::create("", "pods", requesting.clone()))
            .contains("pod rejected: RuntimeClass \"vm\" not found")
    );
    let class =
        json!({"metadata": {"name": "vm"}, "overhead": {"podFixed": {"cpu": "250m"}}, "scheduling": {"nodeSelector": {"vm": "yes"}}});
    cluster.put("node.k8s.io", "runtimeclasses", class);
    let (done, _) = admit(&cluster, TestRequest::create("", "pods", requesting)).unwrap();
    assert_eq!((&done["spec"]["overhead"], &done["spec"]["nodeSelector"]), (&json!({"cpu": "250m"}), &json!({"vm": "yes"})));
}

#[test]
fn a_binding_carries_the_nodes_topology() {
    let cluster = FakeCluster::new();
    cluster.put("", "nodes", json!({"metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "z", "other": "x"}}}));
    let binding = json!({"metadata": {"namespace": "a", "name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    let (done, _) = admit(&cluster, TestRequest { subresource: "binding", ..TestRequest::create("", "pods", binding) }).unwrap();
    assert_eq!(done["metadata"]["labels"], json!({"topology.kubernetes.io/zone": "z"}));
}

#[test]
fn concurrent_requests_never_exceed_a_quota() {
    use std::sync::Arc;
    let cluster = Arc::new(FakeCluster::new());
    let status = json!({"hard": {"pods": "5"}, "used": {"pods": "0"}});
    cluster.put(
        "",
        "resourcequotas",
        json!({"metadata": {"name": "q", "namespace": "a", "resourceVersion": 1}, "spec": {"hard": {"pods": "5"}}, "status": status}),
    );
    let chain = Arc::new(Chain::builtin());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap();
    let admitted = runtime.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for i in 0..20 {
            let (cluster, chain) = (Arc::clone(&cluster), Arc::clone(&chain));
            tasks.spawn(async move { admit_with(&chain, &cluster, TestRequest::create("", "pods", pod(&format!("p{i}")))).await.is_ok() });
        }
        tasks.join_all().await.into_iter().filter(|ok| *ok).count()
    });
    assert_eq!(admitted, 5);
    assert_eq!(cluster.read("", "resourcequotas", "a", "q").unwrap()["status"]["used"]["pods"], "5");
}
