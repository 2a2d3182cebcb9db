//! Requests that do not wait for each other. Each takes a sync, or a way between servers that may be far apart; many at once take little longer.

use std::ops::Range;

use futures::StreamExt;

/// Requests of one step that are under way at once.
const AT_ONCE: usize = 16;
/// Pods of one batch, at most. Under a quota they are made one after the other, and whoever else is charged waits behind them.
const BATCH: usize = 64;

/// Makes a request for each of `items`, whatever becomes of the others, and gives the answers in their order.
pub(crate) async fn each<T, Fut: Future>(items: Vec<T>, request: impl FnMut(T) -> Fut) -> Vec<Fut::Output> {
    futures::stream::iter(items).map(request).buffered(AT_ONCE).collect().await
}

/// The places of so many pods in batches of one, two, four and so on: a template that is refused costs one request.
pub(crate) fn slow_start(count: usize) -> impl Iterator<Item = Range<usize>> {
    let batches = std::iter::successors(Some(0..1), |last| Some(last.end..last.end + BATCH.min(last.len() * 2)));
    batches.take_while(move |batch| batch.start < count).map(move |batch| batch.start..batch.end.min(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    #[test]
    fn batches_double_until_all_are_there() {
        assert_eq!(Vec::from_iter(slow_start(9)), [0..1, 1..3, 3..7, 7..9]);
        assert_eq!([0, 1, 3].map(|count| slow_start(count).count()), [0, 1, 2]);
        assert_eq!(slow_start(500).map(|batch| batch.len()).max(), Some(BATCH));
    }

    #[tokio::test(start_paused = true)]
    async fn many_take_as_long_as_one() {
        let (begun, numbers) = (Instant::now(), Vec::from_iter(0..=AT_ONCE));
        let slowly = async |number| {
            sleep(Duration::from_secs(1)).await;
            number
        };
        assert_eq!((each(numbers.clone(), slowly).await, begun.elapsed().as_secs()), (numbers, 2));
    }
}
