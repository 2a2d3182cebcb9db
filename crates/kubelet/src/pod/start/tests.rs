use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use super::*;
use crate::testing;
use crate::volumes::{MountedVolume, VolumeKind};

/// A node whose default handler can do everything, and whose handler `old` nothing.
fn node(root: &Path, client: kube::Client) -> Context {
    let mut context = testing::context(testing::config(root), client);
    let everything = cri::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
    context.features.handlers = [(String::new(), everything), ("old".into(), Default::default())].into();
    context.runtime.handlers = Some(context.features.handlers.clone());
    (context.features.selinux_labels, context.features.supplemental_groups_policy, context.features.image_volumes) = (true, true, true);
    context
}

fn new_pod(context: &Context, uid: &str, spec: Value) -> Pod {
    std::fs::create_dir_all(context.config.pod_dir(uid)).unwrap();
    serde_json::from_value(json!({"metadata": {"name": "p", "uid": uid}, "spec": spec})).unwrap()
}

/// The configuration of the pod's first container, with the volumes `data`, `host` and `image`, and a device.
fn container_config(context: &Context, pod: &Pod) -> cri::ContainerConfig {
    let volume = |name: &str, kind| {
        let path = context.config.root_dir.clone();
        (name.to_owned(), MountedVolume { path, kind, read_only: false, selinux_relabel: name == "data" })
    };
    let variable = |key: &str| cri::KeyValue { key: key.into(), value: "device".into() };
    let from_devices = cri::ContainerConfig {
        envs: vec![variable("DEVICE"), variable("BOTH")],
        mounts: vec![cri::Mount { container_path: "/driver".into(), ..Default::default() }],
        ..Default::default()
    };
    let users = context.user_namespaces.get(pod).unwrap();
    let inputs = ContainerInputs {
        context,
        pod,
        container: &pod.spec.as_ref().unwrap().containers[0],
        attempt: 0,
        image: &cri::Image::default(),
        environment: &[("BOTH".into(), "spec".into())].into(),
        volumes: &[volume("data", VolumeKind::Filesystem), volume("host", VolumeKind::Filesystem), volume("image", VolumeKind::Image)]
            .into(),
        volume_images: &[("image".into(), cri::ImageSpec { image: "sha256:1".into(), ..Default::default() })].into(),
        addresses: &[],
        target: None,
        users: users.as_ref(),
    };
    container::container_config(&inputs, from_devices).unwrap()
}

fn security_context(config: &cri::ContainerConfig) -> cri::LinuxContainerSecurityContext {
    config.linux.clone().unwrap().security_context.unwrap()
}

#[tokio::test]
async fn a_container_shares_the_user_namespace_of_its_sandbox_and_is_masked_without_one() {
    let root = tempfile::tempdir().unwrap();
    let context = node(root.path(), testing::unreachable_api());
    let container =
        json!({"name": "c", "securityContext": {"procMount": "Unmasked"}, "volumeMounts": [{"name": "data", "mountPath": "/d"}]});
    let pod = new_pod(&context, "a", json!({"hostUsers": false, "containers": [container]}));

    let in_older_sandbox = container_config(&context, &pod);
    let security = security_context(&in_older_sandbox);
    assert!(security.masked_paths.contains(&"/proc/kcore".into()) && security.readonly_paths.contains(&"/proc/sys".into()));
    assert!(in_older_sandbox.mounts.iter().all(|mount| mount.uid_mappings.is_empty()));

    let of_sandbox = sandbox::request(&context, &pod, 0).await.unwrap().config.unwrap().linux.unwrap().security_context.unwrap();
    let users = of_sandbox.namespace_options.unwrap().userns_options.unwrap();
    assert!(users.uids[0].host_id >= 65536 && users.mode() == cri::NamespaceMode::Pod);
    let config = container_config(&context, &pod);
    let security = security_context(&config);
    assert!(security.masked_paths.is_empty() && security.readonly_paths.is_empty());
    assert_eq!(security.namespace_options.unwrap().userns_options.as_ref(), Some(&users));
    let mapped = config.mounts.iter().filter(|mount| mount.uid_mappings == users.uids && mount.gid_mappings == users.gids);
    assert_eq!(mapped.map(|mount| &mount.container_path).collect::<Vec<_>>(), ["/driver", "/d", "/etc/hosts", "/dev/termination-log"]);
}

#[tokio::test]
async fn a_sandbox_that_lacks_its_user_namespace_restarts_its_containers_but_takes_no_ephemeral_one() {
    let root = tempfile::tempdir().unwrap();
    let context = node(root.path(), testing::unreachable_api());
    let pod_spec = json!({"hostUsers": false, "containers": [{"name": "c"}], "ephemeralContainers": [{"name": "debug"}]});
    let pod = new_pod(&context, "a", pod_spec);
    context.sources.mark_services_listed();
    let sandbox = Sandbox { id: "s".into(), attempt: 0, ready: true, created: Default::default(), addresses: Vec::new() };
    let (observed, all) = (Observed { sandboxes: vec![sandbox], containers: Vec::new() }, spec::all_containers(&pod));
    let prepare = async |index: usize| {
        let start = ContainerStart { context: &context, pod: &pod, pod_container: &all[index], attempt: 1, observed: &observed };
        Box::pin(start.prepare(&cri::Image::default())).await.map(drop).map_err(|failed| failed.message)
    };
    assert_eq!(prepare(0).await, Ok(()));
    assert!(prepare(1).await.unwrap_err().starts_with("spec.hostUsers"));
    context.user_namespaces.allocate(&pod).unwrap();
    assert_eq!(prepare(1).await, Ok(()));
}

#[tokio::test]
async fn mounts_labels_and_device_variables_reach_the_runtime() {
    let root = tempfile::tempdir().unwrap();
    let context = node(root.path(), testing::unreachable_api());
    let container = json!({"name": "c", "args": ["$(DEVICE) $(BOTH)"], "securityContext": {"seLinuxOptions": {"type": "own_t"}}, "volumeMounts": [
        {"name": "image", "mountPath": "/image", "subPathExpr": "in/$(BOTH)"},
        {"name": "data", "mountPath": "data"},
        {"name": "host", "mountPath": "/host", "readOnly": true, "recursiveReadOnly": "IfPossible"},
    ]});
    let of_pod =
        json!({"seLinuxOptions": {"level": "s0"}, "supplementalGroupsPolicy": "Strict", "supplementalGroups": [7, 5], "fsGroup": 7});
    let config = container_config(&context, &new_pod(&context, "a", json!({"securityContext": of_pod, "containers": [container]})));

    assert_eq!(config.args, ["device spec"]);
    let mount = |path: &str| config.mounts.iter().find(|mount| mount.container_path == path).unwrap();
    let flags = ["/image", "/data", "/host", "/etc/hosts"].map(mount).map(|it| (it.readonly, it.recursive_read_only, it.selinux_relabel));
    assert_eq!(flags, [(true, false, false), (false, false, true), (true, true, false), (false, false, true)]);
    let image = mount("/image");
    assert_eq!([&image.host_path, &image.image_sub_path, &image.image.as_ref().unwrap().image], ["", "in/spec", "sha256:1"]);
    let security = security_context(&config);
    assert_eq!(security.supplemental_groups_policy(), cri::SupplementalGroupsPolicy::Strict);
    assert_eq!(security.supplemental_groups, [5, 7]);
    assert_eq!(security.selinux_options, Some(cri::SeLinuxOption { r#type: "own_t".into(), ..Default::default() }));
}

#[tokio::test]
async fn a_runtime_class_is_read_once_and_its_handler_decides_what_the_pod_can_have() {
    let (root, requests) = (tempfile::tempdir().unwrap(), Arc::new(AtomicUsize::new(0)));
    let counter = requests.clone();
    // Each class has the handler of its own name.
    let api = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        counter.fetch_add(1, Ordering::Relaxed);
        let class = json!({"metadata": {}, "handler": request.uri().path().rsplit('/').next()});
        std::future::ready(Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(class.to_string().into_bytes()))))
    });
    let context = node(root.path(), tricorn_client::in_process(api, "default"));

    let mounts = json!([{"name": "host", "mountPath": "/host", "readOnly": true, "recursiveReadOnly": "IfPossible"}]);
    let pod = new_pod(&context, "a", json!({"runtimeClassName": "old", "containers": [{"name": "c", "volumeMounts": mounts}]}));
    for attempt in 0..2 {
        assert_eq!(sandbox::request(&context, &pod, attempt).await.unwrap().runtime_handler, "old");
    }
    assert!(container_config(&context, &pod).mounts.iter().all(|mount| !mount.recursive_read_only));
    assert_eq!(requests.load(Ordering::Relaxed), 1);

    for (uid, spec, cause) in [
        ("b", json!({"runtimeClassName": "absent"}), "no handler \"absent\""),
        ("c", json!({"runtimeClassName": "old", "hostUsers": false}), "spec.hostUsers"),
    ] {
        let pod = new_pod(&context, uid, spec);
        assert_eq!(admission::check(&context, &pod), Ok(()));
        let failed = create_sandbox(&context, &pod, 0).await.unwrap_err();
        assert!(failed.reason == "FailedCreatePodSandBox" && failed.message.contains(cause), "{failed:?}");
    }
}
