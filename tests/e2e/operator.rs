//! A typical kube-rs operator, with a CRD, owned children, a finalizer and leader election between two instances. It runs against three
//! servers, one of which is killed.

mod controller;
mod lease;
mod user;

use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use parking_lot::Mutex;
use tricorn_e2e::TestCluster;
use tricorn_testbed::{kill_processes, start};

use controller::{Operator, define};
use user::User;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The operator's field manager and Lease name.
const MANAGER: &str = "gardener";

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_outlives_its_instances_and_a_server() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 0).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let client = cluster.client().await;
    define(&client).await;
    let worked = Arc::new(Mutex::new(Vec::new()));
    let operator = |name| Operator { client: client.clone(), name, worked: worked.clone() };
    let user = User {
        client: client.clone(),
        gardens: Api::namespaced(client.clone(), "default"),
        maps: Api::namespaced(client.clone(), "default"),
    };
    let first = operator("first").start();
    user.holds_the_lease("first").await;
    let second = operator("second").start();
    user.applies(&[("rose", "red"), ("fern", "green")]).await;
    user.tampers_with_children().await;
    user.applies(&[("rose", "red"), ("ivy", "dark")]).await;
    assert!(worked.lock().iter().all(|name| *name == "first"), "{:?}", worked.lock());

    // An instance crashes.
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    worked.lock().clear();
    user.applies(&[("rose", "pink")]).await;
    let lease = user.lease().await;
    assert_eq!((lease.holder_identity.as_deref(), lease.lease_transitions), (Some("second"), Some(1)));
    assert!(worked.lock().iter().all(|name| *name == "second"), "{:?}", worked.lock());

    // Kill the leader. The watches resume on another server.
    let leader = cluster.leader().await;
    kill_processes(cluster.file(), &leader).await.unwrap();
    user.applies(&[("rose", "white"), ("oak", "old")]).await;
    start(cluster.file(), &leader).await.unwrap();
    cluster.testbed.server_ready(&leader).await.unwrap();
    user.applies(&[("oak", "older")]).await;
    user.deletes_garden().await;
    second.abort();
    drop(diagnostics);
    cluster.down().await;
}
