//! The volume manager against a fake driver on a socket, a fake API server and real mounts.

mod fake_driver;

use std::time::Duration;

use base64::Engine;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tricorn_proto::csi::volume_capability::{AccessType, MountVolume};

use self::fake_driver::{FakeDriver, Fault, NAME};
use super::*;
use crate::volumes::testing::{FakeApi, MountDir, eventually, mode_and_group, names, pod, pod_with_claim, private_mounts, read, write};
use crate::volumes::{self, MountedVolume, VolumeKind, mount};

const VOLUME: &str = "kubernetes.io/csi/fake.csi.test^handle";
const CLAIM: &str = "namespaces/n/persistentvolumeclaims/claim";
const CSI_DRIVER: &str = "csidrivers/fake.csi.test";
/// With the SHA-256 of "handlefake.csi.testw1".
const ATTACHMENT: &str = "volumeattachments/csi-6232173055f7bb7a5fef43a8d35adbfef6824582102ed489fe43ff1c8f3995fb";

/// What outlives an agent: the host, the driver, and the API with an attached volume.
struct Host {
    api: FakeApi,
    driver: FakeDriver,
    config: KubeletConfig,
    _server: AbortOnDropHandle<()>,
    _root: MountDir,
}

/// Dropping it is a kill, if its calls to the driver have ended or hang for ever.
struct Agent {
    context: Arc<Context>,
    _task: AbortOnDropHandle<()>,
}

impl Host {
    fn new() -> Option<Self> {
        let root = private_mounts()?;
        let (api, driver, config) = (FakeApi::default(), FakeDriver::new(root.path().join("data")), crate::testing::config(root.path()));
        let source = json!({"driver": NAME, "volumeHandle": "handle", "fsType": "ext4"});
        api.serve_claim("claim", json!({"csi": source, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}));
        api.merge("nodes/w1", &json!({"status": {"volumesInUse": [VOLUME], "volumesAttached": [{"name": VOLUME, "devicePath": ""}]}}));
        api.put(ATTACHMENT, json!({"metadata": {"uid": "first"}, "status": {"attached": true, "attachmentMetadata": {"device": "sdb"}}}));
        let server = driver.serve(&config.kubelet_dir.join("plugins_registry/fake.sock"));
        Some(Self { api, driver, config, _server: server, _root: root })
    }

    async fn start(&self) -> Agent {
        self.start_with(self.api.client()).await
    }

    async fn start_with(&self, client: kube::Client) -> Agent {
        let context = Arc::new(crate::testing::context(self.config.clone(), client));
        context.volumes.start().await.unwrap();
        let task = AbortOnDropHandle::new(tokio::spawn(volumes::run(context.clone(), CancellationToken::new())));
        let agent = Agent { context, _task: task };
        agent.see_node(&self.api);
        agent
    }

    fn fail(&self, call: &'static str, fault: Fault) {
        self.driver.state.lock().faults.insert(call, fault);
    }

    async fn received(&self, call: &str) {
        eventually(call, || !self.driver.state.lock().faults.contains_key(call)).await;
    }

    fn mounts(&self) -> Vec<PathBuf> {
        let mut mounts = mount::mounts_within(&self.config.kubelet_dir).unwrap();
        mounts.retain(|point| *point != self.config.kubelet_dir);
        mounts
    }

    async fn assert_clean(&self, agent: &Agent) {
        eventually("no volume is recorded", || agent.context.volumes.csi.records.select(|_, _| Some(())).is_empty()).await;
        assert_eq!((self.mounts(), read(self.driver.data.join("row"))), (Vec::new(), "kept".into()));
        for directory in [self.config.kubelet_dir.join("pods"), self.config.root_dir.join("csi")] {
            assert_eq!(names(&directory), [""; 0]);
        }
    }
}

impl Agent {
    fn see_node(&self, api: &FakeApi) {
        self.context.node.send_replace(Some(Arc::new(serde_json::from_value(api.get("nodes/w1")).unwrap())));
    }

    async fn set_up(&self, pod: &Pod) -> Result<MountedVolume, String> {
        let mounted = volumes::set_up(&self.context, pod, &[]).await.map_err(|error| error.to_string())?;
        Ok(mounted["data"].clone())
    }

    async fn remove(&self, uid: &str) {
        self.context.volumes.remove_pod(uid).await.unwrap();
    }

    fn in_use(&self) -> Vec<String> {
        self.context.volumes.csi.in_use()
    }
}

/// Runs `work` until `event`, and drops it.
async fn interrupt<T: std::fmt::Debug>(work: impl Future<Output = T>, event: impl Future<Output = ()>) {
    tokio::select! {
        ended = work => panic!("it did not wait: {ended:?}"),
        () = event => {}
    }
}

fn map(entries: &Value) -> std::collections::HashMap<String, String> {
    serde_json::from_value(entries.clone()).unwrap()
}

#[tokio::test]
async fn a_volume_is_staged_once_when_attached_and_is_in_use_until_unstaged() {
    let Some(host) = Host::new() else { return };
    let secret = |name| json!({"namespace": "s", "name": name});
    let source = json!({"volumeAttributes": {"a": "b"}, "nodeStageSecretRef": secret("stage"), "nodePublishSecretRef": secret("publish")});
    host.api.merge("persistentvolumes/pv", &json!({"spec": {"csi": source, "mountOptions": ["noatime"]}}));
    host.api.put("namespaces/s/secrets/stage", json!({"data": {"key": "MQ=="}}));
    host.api.put("namespaces/s/secrets/publish", json!({"data": {"key": "Mg=="}}));
    host.api.merge("nodes/w1", &json!({"status": {"volumesInUse": []}}));
    let (agent, first) = (host.start().await, pod_with_claim("first", Some(7)));

    let mut setting_up = Box::pin(agent.set_up(&first));
    interrupt(&mut setting_up, agent.context.node_status_changed.notified()).await;
    interrupt(&mut setting_up, eventually("registration", || host.api.get("csinodes/w1")["spec"]["drivers"][0].is_object())).await;
    assert_eq!((agent.in_use(), host.driver.calls()), (vec![VOLUME.to_owned()], String::new()));
    host.api.merge("nodes/w1", &json!({"status": {"volumesInUse": [VOLUME]}}));
    agent.see_node(&host.api);
    let mounted = setting_up.await.unwrap();

    assert_eq!(mounted.path, host.config.kubelet_dir.join("pods/first/volumes/kubernetes.io~csi/pv/mount"));
    assert_eq!((read(mounted.path.join("row")), mode_and_group(mounted.path.join("row")).1), ("kept".into(), 7));
    let staged = host.driver.state.lock().staged.clone();
    let published = host.driver.state.lock().published.clone();
    assert!(
        staged.staging_target_path.ends_with(
            "plugins/kubernetes.io/csi/fake.csi.test/c2a116aa910d147bd5bdacc2f1cc4430148955f450654ed756e9c93de1b1e1d2/globalmount"
        )
    );
    assert_eq!([staged.secrets, published.secrets], [map(&json!({"key": "1"})), map(&json!({"key": "2"}))]);
    assert_eq!([published.publish_context, published.volume_context], [map(&json!({"device": "sdb"})), map(&json!({"a": "b"}))]);
    let mount = MountVolume { fs_type: "ext4".into(), mount_flags: vec!["noatime".into()], volume_mount_group: String::new() };
    assert_eq!(staged.volume_capability.unwrap().access_type, Some(AccessType::Mount(mount)));
    let usage = agent.context.volumes.usage(&first).await.remove(0);
    assert_eq!((usage.claim.as_deref(), usage.used_bytes, usage.capacity_bytes), (Some("claim"), 3, 10));

    agent.set_up(&pod_with_claim("second", None)).await.unwrap();
    agent.remove("first").await;
    let release = CancellationToken::new();
    host.fail("unstage", Fault::Hang(release.clone()));
    agent.remove("second").await;
    host.received("unstage").await;
    assert_eq!(agent.in_use(), [VOLUME]);
    release.cancel();
    host.assert_clean(&agent).await;
    assert_eq!(host.driver.calls(), "stage publish publish unpublish unpublish unstage");
}

#[tokio::test]
async fn a_volume_that_was_attached_again_is_staged_again_once_its_old_pod_has_gone() {
    let Some(host) = Host::new() else { return };
    let (agent, new) = (host.start().await, pod_with_claim("new", None));
    agent.set_up(&pod_with_claim("old", None)).await.unwrap();
    host.api.merge(ATTACHMENT, &json!({"metadata": {"uid": "second"}}));
    assert!(agent.set_up(&new).await.unwrap_err().ends_with("that pod must end first"));

    agent.remove("old").await;
    agent.context.volumes.csi.records.forget_failures(NAME);
    assert_eq!(read(agent.set_up(&new).await.unwrap().path.join("row")), "kept");
    assert_eq!(host.driver.calls(), "stage publish unpublish unstage stage publish");
}

#[tokio::test]
async fn a_kill_at_any_step_leaks_no_mount_and_loses_no_data() {
    for (step, is_pod_deleted, calls) in [
        ("stage", true, "stage unstage"),
        ("stage", false, "stage stage publish unpublish unstage"),
        ("publish", true, "stage publish unpublish unstage"),
        ("publish", false, "stage publish stage publish unpublish unstage"),
        ("unpublish", true, "stage publish unpublish unpublish unstage"),
        ("unstage", true, "stage publish unpublish unstage unstage"),
        ("unstage", false, "stage publish unpublish unstage stage publish unpublish unstage"),
    ] {
        let Some(host) = Host::new() else { return };
        let (agent, pod) = (host.start().await, pod_with_claim("u", None));
        host.fail(step, Fault::Hang(CancellationToken::new()));
        let life = async {
            agent.set_up(&pod).await.unwrap();
            agent.remove("u").await;
            std::future::pending::<()>().await;
        };
        let kill = async {
            host.received(step).await;
            // Unlike a kill, dropping the agent does not stop a removal of the pod's files that has begun.
            eventually("the pod's files are gone", || step != "unstage" || !host.config.pod_dir("u").exists()).await;
        };
        interrupt(life, kill).await;
        drop(agent);

        let registration = CancellationToken::new();
        host.fail("info", Fault::Hang(registration.clone()));
        let agent = host.start().await;
        assert_eq!(agent.in_use(), [VOLUME], "{step}");
        if is_pod_deleted {
            registration.cancel();
        } else {
            let mut setting_up = Box::pin(agent.set_up(&pod));
            let is_reserved = || agent.context.volumes.csi.records.get(VOLUME).is_some_and(|volume| !volume.publications.is_empty());
            // The pod comes before the background work, so that the order of the calls is known.
            tokio::select! { biased; _ = &mut setting_up => panic!("it has no driver"), () = eventually("reserved", is_reserved) => {} }
            registration.cancel();
            assert_eq!(read(setting_up.await.unwrap().path.join("row")), "kept");
        }
        agent.remove("u").await;
        host.assert_clean(&agent).await;
        // An unstage that was waiting for the driver may run before the new stage.
        assert_eq!(host.driver.calls().replace("unstage unstage stage", "unstage stage"), calls, "{step}");
    }
}

#[tokio::test]
async fn a_published_volume_needs_neither_api_nor_driver_and_is_made_again_after_a_reboot() {
    let Some(host) = Host::new() else { return };
    let pod = pod_with_claim("u", None);
    let mounted = host.start().await.set_up(&pod).await.unwrap();
    host.fail("info", Fault::Hang(CancellationToken::new()));
    let agent = host.start_with(crate::testing::unreachable_api()).await;
    host.received("info").await;
    assert_eq!(agent.set_up(&pod).await.unwrap(), mounted);

    mount::unmount_below(&host.config.kubelet_dir).unwrap();
    agent.set_up(&pod).await.unwrap_err();
    drop(agent);
    assert_eq!(host.start().await.set_up(&pod).await.unwrap(), mounted);
    assert_eq!((host.driver.calls().as_str(), read(mounted.path.join("row")).as_str()), ("stage publish stage publish", "kept"));
}

#[tokio::test]
async fn teardown_waits_for_the_call_of_a_dropped_set_up() {
    let Some(host) = Host::new() else { return };
    let (agent, release) = (host.start().await, CancellationToken::new());
    host.fail("stage", Fault::Hang(release.clone()));
    interrupt(agent.set_up(&pod_with_claim("u", None)), host.received("stage")).await;

    let mut removing = Box::pin(agent.remove("u"));
    interrupt(&mut removing, tokio::time::sleep(Duration::from_millis(30))).await;
    release.cancel();
    removing.await;
    host.assert_clean(&agent).await;
    assert_eq!(host.driver.calls(), "stage publish unpublish unstage");
}

#[tokio::test]
async fn only_a_call_that_may_have_had_an_effect_is_undone() {
    for (step, code, calls) in [
        ("stage", Code::InvalidArgument, "stage"),
        ("stage", Code::DeadlineExceeded, "stage unstage"),
        ("publish", Code::NotFound, "stage publish unstage"),
        ("publish", Code::Aborted, "stage publish unpublish unstage"),
    ] {
        let Some(host) = Host::new() else { return };
        let agent = host.start().await;
        host.fail(step, Fault::Refuse(code));
        let error = agent.set_up(&pod_with_claim("u", None)).await.unwrap_err();
        assert!(error.ends_with(&format!("failed for volume \"pv\" : rpc error: code = {code:?} desc = refused")), "{error}");
        agent.remove("u").await;
        host.assert_clean(&agent).await;
        assert_eq!(host.driver.calls(), calls);
    }
}

#[tokio::test]
async fn a_pod_stays_until_its_volume_is_unpublished_and_foreign_files_are_kept() {
    let Some(host) = Host::new() else { return };
    let agent = host.start().await;
    let target = agent.set_up(&pod_with_claim("u", None)).await.unwrap().path;
    host.fail("unpublish", Fault::Refuse(Code::Internal));
    let scratch = host.config.pod_dir("u").join("volumes/kubernetes.io~empty-dir/scratch/file");
    write(&scratch, "");
    agent.context.volumes.remove_pod("u").await.unwrap_err();
    assert!(host.config.pod_dir("u").exists() && target.join("row").exists() && !scratch.exists());

    mount::unmount(&target).unwrap();
    let files = [target.join("beneath-the-mount"), host.config.kubelet_dir.join("pods/of-another-kubelet/file")];
    files.iter().for_each(|file| write(file, "kept"));
    // A pod that only the records remember.
    volumes::remove_tree(&host.config.pod_dir("u")).unwrap();
    drop(agent);
    let agent = host.start().await;
    agent.context.sources.mark_synced();
    eventually("the volume is released", || agent.in_use().is_empty()).await;
    assert_eq!((host.mounts(), files.map(read)), (Vec::new(), ["kept", "kept"].map(String::from)));
}

#[tokio::test]
async fn an_inline_volume_gets_pod_info_tokens_and_its_group_and_is_republished() {
    let Some(host) = Host::new() else { return };
    host.driver.state.lock().capabilities.push(Capability::VolumeMountGroup);
    let agent = host.start().await;
    let mut pod = pod("u", &json!([{"name": "data", "csi": {"driver": NAME}}]), &json!({"fsGroup": 7}));
    pod.spec.as_mut().unwrap().service_account_name = Some("account".into());
    assert!(agent.set_up(&pod).await.unwrap_err().contains("volume mode \"Ephemeral\" not supported"));

    let token = format!("e30.{}.", base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(r#"{"exp":4102444800}"#));
    let status = json!({"token": token, "expirationTimestamp": "2100-01-01T00:00:00Z"});
    host.api.put("namespaces/n/serviceaccounts/account/token", json!({"status": status}));
    let settings = json!({
        "volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true, "requiresRepublish": true, "fsGroupPolicy": "File",
        "tokenRequests": [{"audience": "vault"}], "serviceAccountTokenInSecrets": true,
    });
    host.api.put(CSI_DRIVER, json!({"spec": settings}));
    let mounted = agent.set_up(&pod).await.unwrap();
    let published = host.driver.state.lock().published.clone();
    assert_eq!(["pod.uid", "ephemeral"].map(|key| &published.volume_context[&format!("csi.storage.k8s.io/{key}")]), ["u", "true"]);
    assert_eq!(published.secrets["csi.storage.k8s.io/serviceAccount.tokens"], json!({"vault": status}).to_string());
    let mount = MountVolume { volume_mount_group: "7".into(), ..Default::default() };
    assert_eq!(published.volume_capability.unwrap().access_type, Some(AccessType::Mount(mount)));
    assert_eq!((mode_and_group(&mounted.path).1, agent.in_use().len()), (0, 0));

    host.fail("publish", Fault::Refuse(Code::Internal));
    agent.set_up(&pod).await.unwrap();
    host.received("publish").await;
    agent.remove("u").await;
    host.assert_clean(&agent).await;
    assert_eq!(host.driver.calls(), "publish publish unpublish");
}

#[tokio::test]
async fn a_block_volume_that_needs_no_attach_is_published_as_a_device() {
    let Some(host) = Host::new() else { return };
    host.api.put(CSI_DRIVER, json!({"spec": {"attachRequired": false}}));
    host.api.merge("nodes/w1", &json!({"status": null}));
    host.api.merge("persistentvolumes/pv", &json!({"spec": {"volumeMode": "Block", "accessModes": ["ReadWriteOncePod"]}}));
    let agent = host.start().await;
    let pod = |uid| {
        let mut pod = pod_with_claim(uid, Some(7));
        pod.spec.as_mut().unwrap().containers =
            serde_json::from_value(json!([{"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/dev/data"}]}])).unwrap();
        pod
    };
    let (mounted, devices) =
        (agent.set_up(&pod("u")).await.unwrap(), host.config.kubelet_dir.join("plugins/kubernetes.io/csi/volumeDevices"));
    assert_eq!(
        (mounted.kind, mounted.path, host.mounts()),
        (VolumeKind::Block, devices.join("publish/pv/u"), vec![devices.join("staging/pv")])
    );
    assert!(agent.in_use().is_empty());
    assert!(agent.set_up(&pod("other")).await.unwrap_err().contains("ReadWriteOncePod"));

    agent.remove("u").await;
    host.assert_clean(&agent).await;
    assert!(names(&devices.join("publish")).is_empty() && names(&devices.join("staging")).is_empty());
}

#[tokio::test]
async fn a_volume_that_waited_for_a_needless_attach_is_no_longer_in_use() {
    let Some(host) = Host::new() else { return };
    host.api.merge("nodes/w1", &json!({"status": null}));
    let (agent, pod) = (host.start().await, pod_with_claim("u", None));
    interrupt(agent.set_up(&pod), eventually("it is in use", || agent.in_use() == [VOLUME])).await;

    host.api.put(CSI_DRIVER, json!({"spec": {"attachRequired": false}}));
    agent.set_up(&pod).await.unwrap();
    assert!(agent.in_use().is_empty());
}

#[tokio::test]
async fn a_claim_is_expanded_before_its_pod_starts_and_while_it_runs() {
    let Some(host) = Host::new() else { return };
    let resize = |size: &str| {
        let status = json!({
            "allocatedResources": {"storage": size}, "allocatedResourceStatuses": {"storage": "NodeResizePending"},
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}],
        });
        host.api.merge(CLAIM, &json!({"status": status}));
    };
    let is_finished =
        |size: &str| host.api.get(CLAIM)["status"] == json!({"allocatedResources": {"storage": size}, "capacity": {"storage": size}});
    resize("2Gi");
    let agent = host.start().await;
    let mounted = agent.set_up(&pod_with_claim("u", None)).await.unwrap();
    assert!(is_finished("2Gi"), "{}", host.api.get(CLAIM));

    resize("3Gi");
    eventually("the claim has its new size", || is_finished("3Gi")).await;
    let request = host.driver.state.lock().expanded.clone();
    assert_eq!((request.capacity_range.unwrap().required_bytes, request.volume_path), (3 << 30, text(&mounted.path)));
    assert_eq!(host.driver.calls(), "stage publish expand expand");
}

#[tokio::test]
async fn a_driver_is_reported_until_its_socket_is_gone_also_across_a_restart() {
    let Some(host) = Host::new() else { return };
    let drivers = || host.api.get("csinodes/w1")["spec"]["drivers"].clone();
    let annotation = || host.api.get("nodes/w1")["metadata"]["annotations"]["csi.volume.kubernetes.io/nodeid"].clone();
    let entry = json!({"name": NAME, "nodeID": "id-1", "topologyKeys": ["rack", "zone"], "allocatable": {"count": 8}});
    let agent = host.start().await;
    eventually("the driver is reported", || drivers() == json!([entry])).await;
    assert_eq!(host.api.get("csinodes/w1")["metadata"]["ownerReferences"][0]["uid"], "node");
    assert_eq!(
        (host.api.get("nodes/w1")["metadata"]["labels"]["rack"].clone(), annotation()),
        (json!("r1"), json!(r#"{"fake.csi.test":"id-1"}"#))
    );
    drop(agent);

    // The annotation shows when the restarted agent has synced, which is before the driver answers.
    host.api.merge("csinodes/w1", &json!({"spec": {"drivers": [entry, {"name": "gone", "nodeID": "x"}]}}));
    let registration = CancellationToken::new();
    host.fail("info", Fault::Hang(registration.clone()));
    let _agent = host.start().await;
    eventually("both are kept", || annotation() == r#"{"fake.csi.test":"id-1","gone":"x"}"#).await;
    registration.cancel();
    eventually("the absent driver is dropped", || drivers() == json!([entry])).await;

    let socket = host.config.kubelet_dir.join("plugins_registry/fake.sock");
    std::fs::remove_file(&socket).unwrap();
    eventually("the driver is deregistered", || drivers() == json!([]) && annotation().is_null()).await;

    host.driver.state.lock().zone = "b";
    let _server = host.driver.serve(&socket.with_file_name("nested").join("fake.sock"));
    let is_refused = || host.driver.state.lock().registrations.last().unwrap().error.contains("topology value collision");
    eventually("a driver with another zone is refused", is_refused).await;
}
