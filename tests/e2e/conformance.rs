//! The parts of upstream's conformance suite that need no kubelet, against a single server.
//!
//! Every resource in discovery goes through the same tests (`resource/`) with its object from `samples.yaml`. Areas of the API have their
//! own scenarios (`scenarios/`). All failures are reported together. `TRICORN_CONFORMANCE` selects the cases whose name contains it.

mod api;
mod case;
mod discovery;
mod known_failures;
mod resource;
mod samples;
mod scenarios;

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use serde_json::json;
use tricorn_e2e::SingleServer;

use api::Api;
use case::Case;
use resource::ResourceTest;

/// This many cases run at a time.
const CONCURRENCY: usize = 12;
/// The limit for the server's peak memory.
const MAX_MEMORY_BYTES: u64 = 2 << 30;

#[tokio::test(flavor = "multi_thread")]
async fn the_api_server_conforms() {
    // The metrics API has no stored objects; the node tests cover it.
    let server = SingleServer::with(&["--runtime-config=api/beta=true", "--disable=metrics"]).await;
    let api = Api::new(server.client().await);
    let chosen = std::env::var("TRICORN_CONFORMANCE").unwrap_or_default();
    let started = std::time::Instant::now();
    scenarios::custom::define(&api).await;
    let (samples, kinds) = (samples::read(), discovery::kinds(&api).await);
    let mut cases: Vec<LocalBoxFuture<'_, Case>> = Vec::new();
    // A beta version shares its objects with the stable one. Without namespaces to keep them apart, it runs afterwards.
    let (later, now): (Vec<_>, Vec<_>) =
        kinds.iter().filter(|kind| kind.id().contains(&chosen)).partition(|kind| kind.version.contains("beta") && !kind.namespaced);
    for kind in now {
        cases.push(Box::pin(test_resource(&api, kind, samples.get(&kind.id()))));
    }
    let mut done = Vec::new();
    for (name, scenario) in scenarios::all(&api).into_iter().filter(|(name, _)| name.contains(&chosen)) {
        // It lists kinds and then requests each, so it runs before other scenarios add and remove kinds.
        if name == "discovery" { done.push(scenario.await) } else { cases.push(scenario) }
    }
    let count = done.len() + cases.len() + later.len();
    done.extend(futures::stream::iter(cases).buffer_unordered(CONCURRENCY).collect::<Vec<Case>>().await);
    for kind in later {
        done.push(test_resource(&api, kind, samples.get(&kind.id())).await);
    }
    if "compacted revisions".contains(&chosen) {
        // Runs alone, because its compaction would break the other cases.
        done.push(scenarios::protocol::compaction::run(&api, &server).await);
    }
    let memory = server.peak_memory_bytes();
    eprintln!("{} kinds in discovery, {count} cases in {:.1?}, {} MiB at most", kinds.len(), started.elapsed(), memory >> 20);
    done.push(check_server(&server, memory));
    let mut failures: Vec<String> = done.iter().flat_map(Case::failures).collect();
    // Nothing else would notice a resource that is no longer served.
    let is_gone = |id: &&String| id.contains(&chosen) && kinds.iter().all(|kind| kind.id() != **id);
    failures.extend(samples.keys().filter(is_gone).map(|id| format!("{id}: samples.yaml has it, and discovery does not")));
    failures.sort();
    let (known, mut failures): (Vec<String>, Vec<String>) = failures.into_iter().partition(|failure| known_failures::of(failure).is_some());
    for failure in &known {
        let reason = known_failures::of(failure).map(|at| known_failures::KNOWN_FAILURES[at].2).unwrap_or_default();
        eprintln!("known gap ({reason}): {}", failure.chars().take(120).collect::<String>());
    }
    for (at, (case, words, _)) in known_failures::KNOWN_FAILURES.iter().enumerate().filter(|(_, (case, ..))| case.contains(&chosen)) {
        if !known.iter().any(|failure| known_failures::of(failure) == Some(at)) {
            failures.push(format!("{case}: {words:?} is listed in known_failures.rs but no longer fails"));
        }
    }
    assert!(failures.is_empty(), "{} conformance checks failed:\n{}", failures.len(), failures.join("\n"));
}

/// Checks the server's memory and log after all cases.
fn check_server(server: &SingleServer, memory: u64) -> Case {
    let case = Case::new("the server afterwards");
    case.check("its memory is bounded", memory < MAX_MEMORY_BYTES, memory);
    let log = server.log();
    let panics: Vec<&str> = log.lines().filter(|line| line.contains("panicked")).collect();
    case.check("it has not panicked", panics.is_empty(), panics);
    case
}

async fn test_resource(api: &Api, kind: &discovery::Kind, sample: Option<&samples::Sample>) -> Case {
    let case = Case::new(kind.id());
    let Some(sample) = sample else {
        case.fail("samples.yaml has no object of this kind");
        return case;
    };
    let namespace = format!("walk-{}", kind.id().replace(['/', '.'], "-"));
    if kind.namespaced {
        namespaced(api, &case, &namespace).await;
    }
    resource::run(&ResourceTest { api, case: &case, kind, sample, namespace }).await;
    case
}

/// Creates a namespace and waits for its default objects, so that pods are admitted and controllers add nothing later.
async fn namespaced(api: &Api, case: &Case, namespace: &str) {
    let created = api.post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await;
    case.code("a namespace is created", &created, 201);
    for given in ["serviceaccounts/default", "configmaps/kube-root-ca.crt"] {
        let path = format!("/api/v1/namespaces/{namespace}/{given}");
        case.eventually(&format!("the namespace has its {given}"), async || match api.get(&path).await.code {
            200 => Ok(()),
            code => Err(code),
        })
        .await;
    }
}
