//! Counts the attempts and the API requests that unschedulable pods cause.

use std::convert::Infallible;

use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::testing::{Driver, node, on, pod, with};

const PENDING_PODS: usize = 20;
const NO_CPU: &str = "0/2 nodes are available: 2 Insufficient cpu. \
    preemption: 0/2 nodes are available: 2 No preemption victims found for incoming pod.";

#[derive(Debug, Default, PartialEq)]
struct Work {
    attempts: usize,
    event_writes: usize,
    status_writes: usize,
}

/// Runs the scheduler against a server that accepts every request.
struct Harness {
    driver: Driver,
    executor: Executor,
    work: Arc<Mutex<Work>>,
}

impl Harness {
    fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        let (driver, work) = (Driver::new(objects), Arc::new(Mutex::new(Work::default())));
        let counts = work.clone();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let mut work = counts.lock();
            work.event_writes += usize::from(request.uri().path().contains("/events"));
            work.status_writes += usize::from(request.uri().path().ends_with("/status"));
            std::future::ready(Ok::<_, Infallible>(http::Response::new(kube::client::Body::from(b"{}".to_vec()))))
        });
        let client = kube::Client::new(server, "default");
        let (recorder, writer) = Recorder::new(client.clone(), "test", "", CancellationToken::new());
        tokio::spawn(writer);
        let executor = Executor { config: driver.config.clone(), api: Objects::new(client, "test"), recorder };
        Self { driver, executor, work }
    }

    /// Returns the work until the scheduler is idle.
    async fn run(&mut self) -> Work {
        while let Some((pod, action)) = self.driver.next_action() {
            self.work.lock().attempts += 1;
            let outcome = self.executor.execute(&pod, action).await;
            self.driver.scheduler.finish(&pod, outcome, self.driver.now);
        }
        // The paused clock advances only once the recorder is idle.
        tokio::time::sleep(Duration::from_secs(1)).await;
        std::mem::take(&mut self.work.lock())
    }

    /// Retries all pods without changing why they fail.
    async fn retry_all(&mut self) -> Work {
        self.driver.delete(node("w2"));
        self.driver.apply(node("w2"));
        self.driver.wait(10);
        self.run().await
    }
}

fn full_nodes() -> [Value; 2] {
    [on("w1", pod("a", 0, "3")), on("w2", pod("b", 0, "3"))]
}

fn pending() -> impl Iterator<Item = Value> {
    (0..PENDING_PODS).map(|number| pod(&format!("p{number}"), 0, "2"))
}

fn reported(pod: Value) -> Value {
    with(pod, "/status/conditions", json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": NO_CPU}]))
}

fn for_each_pod(attempts: usize, event_writes: usize, status_writes: usize) -> Work {
    Work { attempts: attempts * PENDING_PODS, event_writes: event_writes * PENDING_PODS, status_writes: status_writes * PENDING_PODS }
}

#[tokio::test(start_paused = true)]
async fn the_same_rejection_is_written_twice_and_then_rarely() {
    let mut harness = Harness::new(full_nodes().into_iter().chain(pending()));
    assert_eq!(harness.run().await, for_each_pod(1, 1, 1));
    pending().for_each(|pod| harness.driver.apply(reported(pod)));
    for event_writes in [1, 0, 0, 0] {
        assert_eq!(harness.retry_all().await, for_each_pod(1, event_writes, 0));
    }
    harness.driver.wait(1800);
    assert_eq!(harness.run().await, for_each_pod(1, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_writes_only_what_has_changed() {
    let mut harness = Harness::new(full_nodes().into_iter().chain(pending().map(reported)));
    assert_eq!(harness.run().await, for_each_pod(1, 0, 0));
    assert_eq!(harness.retry_all().await, for_each_pod(1, 0, 0));
    harness.driver.apply(with(node("w3"), "/spec/unschedulable", json!(true)));
    harness.driver.wait(10);
    assert_eq!(harness.run().await, for_each_pod(1, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_pod_retries_only_those_that_it_may_help() {
    let small = on("w1", pod("small", 0, "10m"));
    let mut harness = Harness::new(full_nodes().into_iter().chain([small.clone()]).chain(pending().map(reported)));
    harness.run().await;
    harness.driver.delete(small);
    harness.driver.wait(10);
    assert_eq!(harness.run().await, Work::default());
    harness.driver.delete(on("w1", pod("a", 0, "3")));
    let two_scheduled = Work { attempts: PENDING_PODS, event_writes: 2, status_writes: 0 };
    assert_eq!(harness.run().await, two_scheduled);
}
