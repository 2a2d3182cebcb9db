//! Validation tests for volumes, claims, storage classes and CSI objects.
use super::*;

fn with(source: Value) -> Value {
    json!({"spec": {"volumes": [merged(json!({"name": "v"}), &source)], "containers": [{"name": "c", "image": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}})
}

fn pods() -> Fixture {
    Fixture::new("", "Pod", true, json!({"spec": {"serviceAccountName": "sa", "containers": [{"name": "c", "image": "a"}]}}))
}

#[test]
fn pod_volumes() {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    pods().accepts(&[
        with(json!({})),
        with(json!({"hostPath": {"path": "/a", "type": "Directory"}})),
        with(json!({"configMap": {"name": "m", "items": [{"key": "k", "path": "a/b"}]}})),
        with(json!({"downwardAPI": {"items": [{"path": "a", "fieldRef": {"fieldPath": "metadata.labels"}}, {"path": "b", "resourceFieldRef": {"containerName": "c", "resource": "limits.cpu"}}]}})),
        with(json!({"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}, {"configMap": {"name": "m", "items": [{"key": "k", "path": "p"}]}}]}})),
        with(json!({"ephemeral": {"volumeClaimTemplate": {"spec": claim}}})),
        with(json!({"csi": {"driver": "a.b"}})),
        with(json!({"image": {"reference": "r"}})),
        with(json!({"nfs": {"server": "s", "path": "/p"}})),
        with(json!({"iscsi": {"targetPortal": "1.1.1.1", "iqn": "iqn.2024-01.com.example:x", "lun": 0}})),
        with(json!({"iscsi": {"targetPortal": "1.1.1.1", "iqn": format!("naa.{}", "0".repeat(32)), "lun": 0}})),
    ]);
    pods().rejects(&[
        (with(json!({"emptyDir": {}, "hostPath": {"path": "/"}})), "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type"),
        (with(json!({"emptyDir": {"sizeLimit": "-1"}})), "spec.volumes[0].emptyDir.sizeLimit: Forbidden: SizeLimit field must be a valid resource quantity"),
        (with(json!({"hostPath": {"path": "/a/../b"}})), "spec.volumes[0].hostPath.path: Invalid value: \"/a/../b\": must not contain '..'"),
        (with(json!({"hostPath": {"path": "/a", "type": "x"}})), "spec.volumes[0].hostPath.type: Unsupported value: \"x\""),
        (with(json!({"configMap": {"name": "m", "items": [{"key": "k", "path": "..a"}]}})), "spec.volumes[0].configMap.items[0].path: Invalid value: \"..a\": must not start with '..'"),
        (with(json!({"secret": {"secretName": "s", "defaultMode": 512}})), "spec.volumes[0].secret.defaultMode: Invalid value: 512: must be a number between 0 and 0777 (octal), both inclusive"),
        (with(json!({"downwardAPI": {"items": [{"path": "a"}]}})), "spec.volumes[0].downwardAPI: Required value: one of fieldRef and resourceFieldRef is required"),
        (with(json!({"downwardAPI": {"items": [{"path": "a", "fieldRef": {"fieldPath": "spec.nodeName"}}]}})), "spec.volumes[0].downwardAPI.fieldRef.fieldPath: Unsupported value: \"spec.nodeName\": supported values: \"metadata.annotations\""),
        (with(json!({"downwardAPI": {"items": [{"path": "a", "resourceFieldRef": {"resource": "limits.cpu"}}]}})), "spec.volumes[0].downwardAPI.resourceFieldRef.containerName: Required value"),
        (with(json!({"projected": {"sources": [{"configMap": {"name": "m", "items": [{"key": "k", "path": "p"}]}}, {"secret": {"name": "s", "items": [{"key": "k", "path": "p"}]}}]}})), "spec.volumes[0].projected: Invalid value: \"s\": conflicting duplicate paths"),
        (with(json!({"projected": {"sources": [{"configMap": {"name": "m"}, "secret": {"name": "s"}}]}})), "spec.volumes[0].projected.sources[0]: Forbidden: may not specify more than 1 volume type per source"),
        (with(json!({"projected": {"sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 5}}]}})), "spec.volumes[0].projected.sources[0].serviceAccountToken.expirationSeconds: Invalid value: 5: may not specify a duration less than 10 minutes"),
        (merged(with(json!({"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}})), &json!({"spec": {"serviceAccountName": ""}})), "spec.volumes[0].projected.sources[0].serviceAccountToken: Forbidden: must not be specified when serviceAccountName is not set"),
        (with(json!({"configMap": {"name": "m"}, "emptyDir": {}})), "spec.volumes[0].configMap: Forbidden: may not specify more than 1 volume type"),
        (with(json!({"ephemeral": {}})), "spec.volumes[0].ephemeral.volumeClaimTemplate: Required value"),
        (with(json!({"ephemeral": {"volumeClaimTemplate": {"metadata": {"name": "n"}, "spec": claim}}})), "spec.volumes[0].ephemeral.volumeClaimTemplate.metadata.name: Forbidden: cannot be set"),
        (with(json!({"csi": {"driver": "-"}})), "spec.volumes[0].csi.driver: Invalid value: \"-\""),
        (with(json!({"image": {}})), "spec.volumes[0].image.reference: Required value"),
        (with(json!({"nfs": {"server": "s", "path": "p"}})), "spec.volumes[0].nfs.path: Invalid value: \"p\": must be an absolute path"),
        (with(json!({"gcePersistentDisk": {}})), "spec.volumes[0].persistentDisk.pdName: Required value"),
        (with(json!({"iscsi": {"targetPortal": "1.1.1.1", "iqn": "x"}})), "spec.volumes[0].iscsi.iqn: Invalid value: \"x\": must be valid format starting with iqn, eui, or naa"),
        (with(json!({"iscsi": {"targetPortal": "1.1.1.1", "iqn": "iqn.2024-01.com.example"}})), "spec.volumes[0].iscsi.iqn: Invalid value: \"iqn.2024-01.com.example\": must be valid format"),
        (with(json!({"iscsi": {"targetPortal": "1.1.1.1", "iqn": "naa.0123456789abcdef"}})), "spec.volumes[0].iscsi.iqn: Invalid value: \"naa.0123456789abcdef\": must be valid format"),
        (with(json!({"fc": {}})), "spec.volumes[0].fc.targetWWNs: Required value: must specify either targetWWNs or wwids, but not both"),
        (with(json!({"azureDisk": {"diskName": "d", "diskURI": "x"}})), "spec.volumes[0].azureDisk.diskURI: Unsupported value: \"x\""),
    ]);
}

#[test]
fn mounts_and_devices() {
    let mount = |m: Value| json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}], "containers": [{"name": "c", "image": "a", "volumeMounts": [merged(json!({"name": "v", "mountPath": "/v"}), &m)]}]}});
    let device = |d: Value| json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}, {"name": "p", "persistentVolumeClaim": {"claimName": "p"}}], "containers": [{"name": "c", "image": "a", "volumeDevices": [merged(json!({"name": "p", "devicePath": "/d"}), &d)]}]}});
    pods().accepts(&[
        mount(json!({"subPath": "a/b"})),
        device(json!({})),
        mount(json!({"readOnly": true, "recursiveReadOnly": "Enabled"})),
    ]);
    pods().rejects(&[
        (mount(json!({"subPath": "/a"})), "spec.containers[0].volumeMounts.subPath: Invalid value: \"/a\": must be a relative path"),
        (mount(json!({"subPath": "a", "subPathExpr": "b"})), "spec.containers[0].volumeMounts[0].subPathExpr: Invalid value: \"b\": subPathExpr and subPath are mutually exclusive"),
        (mount(json!({"mountPropagation": "Bidirectional"})), "spec.containers[0].volumeMounts.mountPropagation: Forbidden: Bidirectional mount propagation is available only to privileged containers"),
        (mount(json!({"recursiveReadOnly": "Enabled"})), "spec.containers[0].volumeMounts.recursiveReadOnly: Forbidden: may only be specified when readOnly is true"),
        (device(json!({"name": "v"})), "spec.containers[0].volumeDevices[0].name: Invalid value: \"v\": can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode"),
        (device(json!({"name": "z"})), "spec.containers[0].volumeDevices[0].name: Not found: \"z\""),
        (device(json!({"devicePath": "/a/../b"})), "spec.containers[0].volumeDevices[0].devicePath: Invalid value: \"/a/../b\": can not contain backsteps ('..')"),
    ]);
}

fn persistent() -> Fixture {
    Fixture::new(
        "",
        "PersistentVolume",
        false,
        json!({"spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": {"driver": "a.b", "volumeHandle": "h"}}}),
    )
}

#[test]
fn volume_records_its_phase_transition_time() {
    use tricorn_meta::Timestamp;
    const SINCE: &str = "lastPhaseTransitionTime";
    let (made, current, errors_for) = ("2026-01-01T00:00:00Z", "2026-01-01T00:00:09Z", "2026-01-01T00:00:05Z");
    let mut old = persistent().prepared(&json!({}));
    set_timestamps("", "PersistentVolume", &mut old, &Value::Null, "", Timestamp::parse(made).unwrap());
    assert_eq!(old["status"], json!({"phase": "Pending", SINCE: made}));
    for (status, expected) in [
        (json!({"phase": "Available"}), current),
        (json!({"phase": "Available", SINCE: made}), current),
        (json!({"phase": "Available", SINCE: errors_for}), errors_for),
        (json!({"phase": "Pending"}), made),
        (json!({"phase": "Pending", SINCE: errors_for}), errors_for),
    ] {
        let mut new = old.clone();
        new["status"] = status.clone();
        set_timestamps("", "PersistentVolume", &mut new, &old, "status", Timestamp::parse(current).unwrap());
        assert_eq!(new["status"][SINCE], expected, "{status}");
    }
}

#[test]
fn persistent_volumes() {
    let spec = |s: Value| json!({"spec": s});
    persistent().accepts(&[
        spec(json!({"csi": null, "local": {"path": "/a"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [{}]}}})),
        spec(json!({"volumeAttributesClassName": "gold"})),
    ]);
    persistent().rejects(&[
        (spec(json!({"accessModes": []})), "spec.accessModes: Required value"),
        (
            spec(json!({"accessModes": ["ReadWriteOnce", "ReadWriteOncePod"]})),
            "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
        ),
        (spec(json!({"capacity": {"storage": "0"}})), "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero"),
        (spec(json!({"capacity": {"storage": "-1"}})), "spec.capacity[storage]: Invalid value: -1: must be a valid resource quantity"),
        (spec(json!({"capacity": null})), "spec.capacity: Required value"),
        (spec(json!({"csi": null})), "spec: Required value: must specify a volume type"),
        (spec(json!({"csi": {"volumeHandle": null}})), "spec.csi.volumeHandle: Required value"),
        (spec(json!({"csi": {"nodePublishSecretRef": {"name": "s"}}})), "spec.csi.nodePublishSecretRef.namespace: Required value"),
        (spec(json!({"nfs": {"server": "s", "path": "/p"}})), "spec.csi: Forbidden: may not specify more than 1 volume type"),
        (spec(json!({"csi": null, "local": {"path": "/a"}})), "spec.nodeAffinity: Required value: Local volume requires node affinity"),
        (
            spec(json!({"csi": null, "hostPath": {"path": "/"}, "persistentVolumeReclaimPolicy": "Recycle"})),
            "spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'",
        ),
        (spec(json!({"nodeAffinity": {}})), "spec.nodeAffinity.required: Required value: must specify required node constraints"),
    ]);
    let on = |label: &str, value: &str| {
        let term = json!({"matchExpressions": [{"key": label, "operator": "In", "values": [value]}]});
        spec(json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}))
    };
    persistent().check_updates(
        None,
        &[
            (json!({}), spec(json!({"csi": {"controllerExpandSecretRef": {"name": "s", "namespace": "n"}}})), ""),
            (
                json!({}),
                spec(json!({"csi": {"volumeHandle": "i"}})),
                "spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation",
            ),
            (json!({}), spec(json!({"volumeMode": "Block"})), "volumeMode: Invalid value: \"Block\": field is immutable"),
            (json!({}), spec(json!({"claimRef": {"name": "c", "namespace": "n"}})), ""),
            (json!({}), on("kubernetes.io/arch", "a"), ""),
            (on("beta.kubernetes.io/arch", "a"), on("kubernetes.io/arch", "a"), ""),
            (on("kubernetes.io/arch", "a"), on("kubernetes.io/arch", "b"), "nodeAffinity: Invalid value: "),
            (on("kubernetes.io/arch", "a"), on("beta.kubernetes.io/arch", "a"), "nodeAffinity: Invalid value: "),
        ],
    );
}

#[test]
fn claims() {
    let claims = Fixture::new(
        "",
        "PersistentVolumeClaim",
        true,
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}}),
    );
    let spec = |s: Value| json!({"spec": s});
    claims.accepts(&[spec(json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}})), spec(json!({"storageClassName": ""}))]);
    claims.rejects(&[
        (spec(json!({"accessModes": []})), "spec.accessModes: Required value: at least 1 access mode is required"),
        (spec(json!({"resources": null})), "spec.resources[storage]: Required value"),
        (spec(json!({"resources": {"requests": {"storage": "0"}}})), "spec.resources[storage]: Invalid value: \"0\": must be greater than zero"),
        (spec(json!({"dataSourceRef": {"kind": "Pod", "name": "a"}})), "spec.dataSourceRef: Invalid value: \"Pod\": must be 'PersistentVolumeClaim' when referencing the default apiGroup"),
        (spec(json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}, "dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "b"}})), "spec: Invalid value: \"spec.dataSource\": must match dataSourceRef"),
        (spec(json!({"volumeMode": "x"})), "spec.volumeMode: Unsupported value: \"x\""),
    ]);
    let fixed =
        "spec: Forbidden: spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
    claims.check_updates(
        None,
        &[
            (json!({}), spec(json!({"volumeName": "pv"})), ""),
            (json!({}), spec(json!({"storageClassName": "gold"})), ""),
            (spec(json!({"storageClassName": "gold"})), spec(json!({"storageClassName": "tin"})), fixed),
            (json!({}), spec(json!({"resources": {"requests": {"storage": "3Gi"}}})), fixed),
            (spec(json!({"volumeName": "pv"})), spec(json!({"volumeName": "other"})), fixed),
            (
                json!({}),
                json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "x"}}}),
                "metadata.annotations.volume.beta.kubernetes.io/storage-class: Invalid value: \"x\": field is immutable",
            ),
        ],
    );
    let (known, other) = (json!({"kind": "PersistentVolumeClaim", "name": "a"}), json!({"apiGroup": "a.b", "kind": "K", "name": "a"}));
    let far = json!({"kind": "PersistentVolumeClaim", "name": "a", "namespace": "n"});
    for (errors_for, expected) in [
        (json!({"dataSource": known}), [&known, &known]),
        (json!({"dataSourceRef": other}), [&other, &other]),
        (json!({"dataSourceRef": far}), [&Value::Null, &Value::Null]),
        (json!({"dataSource": other}), [&Value::Null, &Value::Null]),
    ] {
        let made = claims.prepared(&spec(errors_for));
        assert_eq!([&made["spec"]["dataSource"], &made["spec"]["dataSourceRef"]], expected);
    }
    claims.check_updates(None, &[(spec(json!({"dataSource": known})), spec(json!({"dataSourceRef": null})), "")]);
    let mut old = claims.prepared(&json!({}));
    old["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
    for (size, expected) in [("3Gi", 0), ("1500Mi", 0), ("1Gi", 1)] {
        let new = merged(old.clone(), &spec(json!({"resources": {"requests": {"storage": size}}})));
        assert_eq!(validate_update("", "PersistentVolumeClaim", &new, &old, None).len(), expected, "{size}");
    }
    old["spec"]["volumeAttributesClassName"] = json!("gold");
    for (applied, class, expected) in [
        (json!("gold"), json!("tin"), ""),
        (json!(null), json!(null), ""),
        (json!("gold"), json!(null), "update to nil is forbidden when status.currentVolumeAttributesClassName is not nil"),
        (json!("gold"), json!(""), "update to empty string is forbidden when status.currentVolumeAttributesClassName is not nil"),
    ] {
        let old = merged(old.clone(), &json!({"status": {"currentVolumeAttributesClassName": applied}}));
        let new = merged(old.clone(), &spec(json!({"volumeAttributesClassName": class})));
        let found = texts(&validate_update("", "PersistentVolumeClaim", &new, &old, None));
        let message = format!("spec.volumeAttributesClassName: Forbidden: {expected}");
        assert_eq!(found, if expected.is_empty() { vec![] } else { vec![message] }, "{applied} {class}");
    }
    claims.check_updates(
        Some("status"),
        &[
            (
                json!({}),
                json!({"status": {"capacity": {"storage": "-1"}}}),
                "status.capacity[storage]: Invalid value: -1: must be a valid resource quantity",
            ),
            (
                json!({}),
                json!({"status": {"allocatedResourceStatuses": {"storage": "x"}}}),
                "status.allocatedResourceStatuses: Unsupported value: \"storage\"",
            ),
        ],
    );
}

#[test]
fn classes_and_drivers() {
    let classes = Fixture::new("storage.k8s.io", "StorageClass", false, json!({"provisioner": "a.b/c"}));
    classes.accepts(&[json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "zone", "values": ["a", "b"]}]}]})]);
    classes.rejects(&[
        (json!({"provisioner": "a b"}), "provisioner: Invalid value: \"a b\""),
        (json!({"parameters": {"": "x"}}), "parameters: Invalid value: \"\": field can not be empty."),
        (json!({"reclaimPolicy": "Recycle"}), "reclaimPolicy: Unsupported value: \"Recycle\": supported values: \"Delete\", \"Retain\""),
        (
            json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "z", "values": ["a", "a"]}]}]}),
            "allowedTopologies[0].matchLabelExpressions[0].values[1]: Duplicate value: \"a\"",
        ),
    ]);
    classes.check_updates(
        None,
        &[
            (json!({}), json!({"parameters": {"a": "b"}}), r#"parameters: Invalid value: {"a":"b"}: field is immutable"#),
            (
                json!({}),
                json!({"volumeBindingMode": "WaitForFirstConsumer"}),
                "volumeBindingMode: Invalid value: \"WaitForFirstConsumer\": field is immutable",
            ),
            (json!({}), json!({"allowVolumeExpansion": true}), ""),
        ],
    );
    let drivers = Fixture::new("storage.k8s.io", "CSIDriver", false, json!({"spec": {}}));
    drivers.accepts(&[
        json!({"spec": {"tokenRequests": [{"audience": "a"}], "serviceAccountTokenInSecrets": true}}),
        json!({"metadata": {"name": "a.".repeat(32) + "b"}}),
    ]);
    drivers.rejects(&[
        (
            json!({"spec": {"volumeLifecycleModes": ["x"]}}),
            "spec.volumeLifecycleModes: Unsupported value: \"x\": supported values: \"Persistent\", \"Ephemeral\"",
        ),
        (
            json!({"spec": {"serviceAccountTokenInSecrets": false}}),
            "spec.serviceAccountTokenInSecrets: Invalid value: false: serviceAccountTokenInSecrets is set but no tokenRequests are specified",
        ),
        (
            json!({"spec": {"tokenRequests": [{"audience": "a"}, {"audience": "a"}]}}),
            "spec.tokenRequests[1].audience: Duplicate value: \"a\"",
        ),
    ]);
    drivers.check_updates(
        None,
        &[(json!({}), json!({"spec": {"attachRequired": false}}), "spec.attachedRequired: Invalid value: false: field is immutable")],
    );
    let nodes = Fixture::new("storage.k8s.io", "CSINode", false, json!({"spec": {"drivers": [{"name": "a.b", "nodeID": "n"}]}}));
    nodes.rejects(&[
        (
            json!({"spec": {"drivers": [{"name": "a", "nodeID": "n"}, {"name": "a", "nodeID": "n"}]}}),
            "spec.drivers[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({"spec": {"drivers": [{"name": "a", "nodeID": "n", "topologyKeys": ["zone", "zone"]}]}}),
            "spec.drivers[0]: Duplicate value: \"zone\"",
        ),
    ]);
    nodes.check_updates(
        None,
        &[
            (json!({}), json!({"spec": {"drivers": [{"name": "a.b", "nodeID": "n", "allocatable": {"count": 5}}]}}), ""),
            (
                json!({}),
                json!({"spec": {"drivers": [{"name": "a.b", "nodeID": "m"}]}}),
                "spec.drivers: Invalid value: {\"name\":\"a.b\",\"nodeID\":\"m\"}: field is immutable",
            ),
        ],
    );
    let capacities = Fixture::new("storage.k8s.io", "CSIStorageCapacity", true, json!({"storageClassName": "a"}));
    capacities.accepts(&[json!({"capacity": "1Gi", "maximumVolumeSize": "-1"})]);
    capacities.rejects(&[(json!({"capacity": "-1"}), "capacity: Invalid value: \"-1\": must be greater than or equal to 0")]);
    let attachments = Fixture::new(
        "storage.k8s.io",
        "VolumeAttachment",
        false,
        json!({"spec": {"attacher": "a.b", "nodeName": "n", "source": {"persistentVolumeName": "p"}}}),
    );
    attachments.accepts(&[json!({})]);
    attachments.rejects(&[(
        json!({"spec": {"source": {"persistentVolumeName": null}}}),
        "spec.source: Required value: must specify exactly one of inlineVolumeSpec and persistentVolumeName",
    )]);
    let inline = |more: Value| {
        let volume = merged(json!({"accessModes": ["ReadWriteOnce"], "csi": {"driver": "a", "volumeHandle": "b"}}), &more);
        json!({"spec": {"source": {"persistentVolumeName": null, "inlineVolumeSpec": volume}}})
    };
    attachments.accepts(&[inline(json!({}))]);
    attachments.rejects(&[(
        inline(json!({"capacity": {"storage": "1"}})),
        "spec.source.inlineVolumeSpec.capacity: Forbidden: may not be specified",
    )]);
    let failed = |error: Value| json!({"status": {"attachError": error}});
    attachments.check_updates(
        Some("status"),
        &[
            (json!({}), failed(json!({"message": "m".repeat(1024), "errorCode": 8})), ""),
            (
                json!({}),
                failed(json!({"message": "m".repeat(1025)})),
                "status.attachError.message: Too long: may not be more than 1024 bytes",
            ),
            (json!({}), failed(json!({"errorCode": -1})), "status.attachError.errorCode: Invalid value: -1: must be between 0 and"),
        ],
    );
}

#[test]
fn csi_driver_generation_starts_with_its_first_change() {
    let mut old = Fixture::new("storage.k8s.io", "CSIDriver", false, json!({"spec": {}})).prepared(&json!({}));
    for (republishes, generation) in [(false, Value::Null), (true, json!(1)), (true, json!(1)), (false, json!(2))] {
        let mut new = merged(old.clone(), &json!({"spec": {"requiresRepublish": republishes}}));
        update_generation("storage.k8s.io", "CSIDriver", &mut new, &old, true);
        assert_eq!(new["metadata"]["generation"], generation);
        old = new;
    }
}
