//! Every kubectl command against a cluster, with the oldest and the newest kubectl on the machine.
//!
//! Each version runs the suites in its own namespace, which is deleted before the next version starts. `TRICORN_KUBECTL` selects the suites
//! whose name contains it: `1.33`, `pods`, or `1.33 pods`.

mod access;
mod changing;
mod client;
mod create;
mod deleting;
mod kinds;
mod local;
mod nodes;
mod pods;
mod reading;
mod streams;
mod verbs;
mod workloads;

use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::{FutureExt, LocalBoxFuture};
use tricorn_e2e::{TestCluster, upstream};

use client::{Kubectl, installed};

const TIMEOUT: Duration = Duration::from_secs(60);
/// How many suites run concurrently. They mostly wait for pods.
const CONCURRENCY: usize = 4;

/// A group of commands, run with one version of kubectl.
type Suite = fn(&Kubectl) -> LocalBoxFuture<'_, ()>;

/// Suites that can run concurrently, longest first. None touches another's objects.
const SUITES: &[(&str, Suite)] = &[
    ("workloads", |k| workloads::all(k).boxed_local()),
    ("pods", |k| pods::all(k).boxed_local()),
    ("streams", |k| streams::all(k).boxed_local()),
    ("deleting", |k| deleting::all(k).boxed_local()),
    ("changing", |k| changing::all(k).boxed_local()),
    ("kinds", |k| kinds::all(k).boxed_local()),
    ("create", |k| create::all(k).boxed_local()),
    ("reading", |k| reading::all(k).boxed_local()),
    ("access", |k| access::all(k).boxed_local()),
];
/// Suites that run alone. One drains a node. The other runs `api-resources`, which fails if a CRD is deleted during discovery.
const EXCLUSIVE_SUITES: &[(&str, Suite)] = &[("nodes", |k| nodes::all(k).boxed_local()), ("local", |k| local::all(k).boxed_local())];

#[tokio::test(flavor = "multi_thread")]
async fn every_kubectl_command_works() {
    // One server is enough here. There are two workers, because one is drained.
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers) = (1, 2)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let chosen = std::env::var("TRICORN_KUBECTL").unwrap_or_default();
    let clients = installed().await;
    let found: Vec<String> = clients.keys().map(|minor| format!("1.{minor}")).collect();
    eprintln!("versions of kubectl on this machine: {}", found.join(", "));
    assert!(clients.len() > 1 || upstream("kubectl").await.is_none(), "found only one version of kubectl");
    let mut failures = Vec::new();
    for (minor, program) in clients {
        let wanted = |suite: &str| format!("1.{minor} {suite}").contains(&chosen);
        if !SUITES.iter().chain(EXCLUSIVE_SUITES).any(|(name, _)| wanted(name)) {
            continue;
        }
        let started = Instant::now();
        let kubectl = Kubectl::new(&cluster, minor, program).await;
        let suites = SUITES.iter().filter(|(name, _)| wanted(name)).map(|(name, suite)| run_suite(&kubectl, name, suite(&kubectl)));
        let mut took: Vec<String> = futures::stream::iter(suites).buffer_unordered(CONCURRENCY).collect().await;
        for (name, suite) in EXCLUSIVE_SUITES.iter().filter(|(name, _)| wanted(name)) {
            took.push(run_suite(&kubectl, name, suite(&kubectl)).await);
        }
        if chosen.is_empty() {
            took.push(run_suite(&kubectl, "verbs", verbs::all(&kubectl).boxed_local()).await);
        }
        took.push(run_suite(&kubectl, "leave", kubectl.clean_up().boxed_local()).await);
        eprintln!("kubectl 1.{minor}: {} commands in {:.1?} ({})", kubectl.count(), started.elapsed(), took.join(", "));
        failures.extend(kubectl.failures());
    }
    assert!(failures.is_empty(), "{} checks failed:\n{}", failures.len(), failures.join("\n"));
    drop(diagnostics);
    cluster.down().await;
}

/// Runs a suite and reports its duration. A panic does not stop the other suites.
async fn run_suite(kubectl: &Kubectl, name: &str, suite: LocalBoxFuture<'_, ()>) -> String {
    let started = Instant::now();
    if AssertUnwindSafe(suite).catch_unwind().await.is_err() {
        kubectl.fail(format!("the suite {name} aborted: see the panic above"));
    }
    format!("{name} {:.1?}", started.elapsed())
}
