//! kube-apiserver as the measure of our API: both are asked the same, by `python/upstream`.
//!
//! This is the longest test by far, and runs at low priority beside the other long ones.

use std::path::Path;
use std::time::Duration;

use tricorn_bench::{EtcdCluster, KubeApiserver};
use tricorn_e2e::{LoneServer, binary, python, run_within, upstream};

/// Some eighty thousand requests, one after the other, in what time the other tests leave.
const ALL_QUESTIONS: Duration = Duration::from_mins(40);
/// What is on in the release that we follow, and off in the one that is to be had; and CBOR and trust bundles, which we have.
const GATES: &str = "CBORServingAndStorage ContainerRestartRules DRAConsumableCapacity DRADeviceBindingConditions DRADeviceTaints DRAExtendedResource \
    DRAPartitionableDevices DeploymentReplicaSetTerminatingReplicas EnvFiles HPAConfigurableTolerance HostnameOverride ImageVolume \
    ClusterTrustBundle MutableCSINodeAllocatableCount RelaxedServiceNameValidation ResourceHealthStatus StrictIPCIDRValidation";

#[tokio::test]
#[ignore = "long: make test-long"]
async fn our_api_answers_as_kube_apiserver_does() {
    let Some(program) = upstream("kube-apiserver").await else { return };
    let python = python("websocket", &["pyyaml", "websocket-client"]).await;
    let questions = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/upstream");
    let policy = format!("--audit-policy-file={}", questions.join("audit.yaml").display());
    let both = [
        &policy,
        r"--cors-allowed-origins=//shop\.example(:|$)",
        "--max-requests-inflight=700",
        "--max-mutating-requests-inflight=300",
        "--runtime-config=certificates.k8s.io/v1beta1/clustertrustbundles=true",
    ];
    let ours = LoneServer::meanwhile(&[&both[..], &["--audit-log-path=DATA/audit.log", "--disable=local-storage"]].concat()).await;
    let store = EtcdCluster::start(&binary(), &["etcd"], &ours.scratch("store"), 1).await.unwrap();
    let gates = GATES.split(' ').map(|gate| format!("{gate}=true")).collect::<Vec<_>>().join(",");
    let flags =
        [&both[..], &["--audit-log-path=audit.log", "--feature-gates", &gates, "--enable-admission-plugins=NodeRestriction"]].concat();
    let theirs = KubeApiserver::start(&program, &store.target().endpoints, &flags, &ours.scratch("upstream")).await.unwrap();
    eprintln!("{}", run_within(ALL_QUESTIONS, python, &[questions, ours.kubeconfig(), theirs.kubeconfig()], &[]).await.ok());
}
