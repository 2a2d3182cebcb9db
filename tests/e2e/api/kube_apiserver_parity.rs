//! Differential test: `python/upstream` sends the same requests to Tricorn and to kube-apiserver, and compares the responses.
//!
//! This is by far the longest test, so it runs at low priority alongside the other long ones.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tricorn_bench::{EtcdCluster, KubeApiserver};
use tricorn_e2e::{SingleServer, binary, python, run_within, upstream};

/// About eighty thousand sequential requests, at low priority.
const RUN_TIMEOUT: Duration = Duration::from_mins(40);
/// CBOR, and the feature gates that are on in the release we follow but off in kube-apiserver 1.34.
const GATES: &str = "CBORServingAndStorage ClusterTrustBundle ClusterTrustBundleProjection ContainerRestartRules DRAConsumableCapacity \
    DRADeviceBindingConditions DRADeviceTaints DRAExtendedResource DRAPartitionableDevices DeploymentReplicaSetTerminatingReplicas EnvFiles \
    HPAConfigurableTolerance HPAScaleToZero HostnameOverride ImageVolume MaxUnavailableStatefulSet MutableCSINodeAllocatableCount \
    RelaxedServiceNameValidation ResourceHealthStatus StrictIPCIDRValidation";

#[tokio::test]
#[ignore = "long: make test-long"]
async fn responses_match_kube_apiserver() {
    let given = std::env::var_os("KUBE_APISERVER").map(PathBuf::from);
    let Some(program) = (if given.is_some() { given } else { upstream("kube-apiserver").await }) else { return };
    let python = python("websocket", &["pyyaml", "websocket-client"]).await;
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/upstream");
    let policy = format!("--audit-policy-file={}", scripts.join("audit.yaml").display());
    let both = [
        &policy,
        r"--cors-allowed-origins=//shop\.example(:|$)",
        "--max-requests-inflight=700",
        "--max-mutating-requests-inflight=300",
        "--runtime-config=certificates.k8s.io/v1beta1/clustertrustbundles=true",
    ];
    let ours = SingleServer::at_low_priority(
        &[&both[..], &["--audit-log-path=DATA/audit.log", "--disable=local-storage,load-balancer,metrics"]].concat(),
    )
    .await;
    let store = EtcdCluster::start(&binary(), &["etcd"], &ours.scratch("store"), 1).await.unwrap();
    let gates = GATES.split(' ').map(|gate| format!("{gate}=true")).collect::<Vec<_>>().join(",");
    let flags =
        [&both[..], &["--audit-log-path=audit.log", "--feature-gates", &gates, "--enable-admission-plugins=NodeRestriction"]].concat();
    let theirs = KubeApiserver::start(&program, &store.target().endpoints, &flags, &ours.scratch("upstream")).await.unwrap();
    eprintln!("{}", run_within(RUN_TIMEOUT, python, &[scripts, ours.kubeconfig(), theirs.kubeconfig()], &[]).await.ok());
}
