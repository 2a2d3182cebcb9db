//! Sends independent requests concurrently. Each write waits for an fsync and a round trip between servers, which a batch shares.

use std::ops::Range;

use futures::StreamExt;

/// Maximum number of requests that [`each`] has in flight.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Maximum size of a slow-start batch. Under a quota, pods are admitted one at a time, so a larger batch would delay other clients.
const MAX_BATCH_PODS: usize = 64;

/// Sends a request for each of `items`, even if others fail, and returns the results in order.
pub(crate) async fn each<T, Fut: Future>(items: Vec<T>, request: impl FnMut(T) -> Fut) -> Vec<Fut::Output> {
    futures::stream::iter(items).map(request).buffered(MAX_CONCURRENT_REQUESTS).collect().await
}

/// Splits `0..count` into batches of one, two, four and so on, so that a pod template that is rejected costs only one request.
pub(crate) fn slow_start(count: usize) -> impl Iterator<Item = Range<usize>> {
    let batches = std::iter::successors(Some(0..1), |last| Some(last.end..last.end + MAX_BATCH_PODS.min(last.len() * 2)));
    batches.take_while(move |batch| batch.start < count).map(move |batch| batch.start..batch.end.min(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    #[test]
    fn slow_start_batches_double_up_to_the_maximum() {
        assert_eq!(Vec::from_iter(slow_start(9)), [0..1, 1..3, 3..7, 7..9]);
        assert_eq!([0, 1, 3].map(|count| slow_start(count).count()), [0, 1, 2]);
        assert_eq!(slow_start(500).map(|batch| batch.len()).max(), Some(MAX_BATCH_PODS));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_run_concurrently_and_results_keep_their_order() {
        let (started, numbers) = (Instant::now(), Vec::from_iter(0..=MAX_CONCURRENT_REQUESTS));
        let slowly = async |number| {
            sleep(Duration::from_secs(1)).await;
            number
        };
        assert_eq!((each(numbers.clone(), slowly).await, started.elapsed().as_secs()), (numbers, 2));
    }
}
