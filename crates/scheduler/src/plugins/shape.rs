//! A function from utilization to score that the user gives as points.

use serde::Deserialize;

use crate::framework::MAX_SCORE;
use crate::framework::args::{check_each, ensure};

/// The highest score of a point.
const MAX_POINT_SCORE: i64 = 10;

/// Straight lines between the points, and level before the first and after the last.
#[derive(Default, Deserialize)]
pub(super) struct Shape(Vec<Point>);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

impl Shape {
    /// Prefers low utilization.
    pub(super) fn falling() -> Self {
        Self(vec![Point { utilization: 0, score: MAX_POINT_SCORE }, Point { utilization: 100, score: 0 }])
    }

    pub(super) fn check(&self, path: &str) -> Result<(), String> {
        ensure(!self.0.is_empty(), path, "must have at least one point")?;
        check_each(&self.0, path, |at, point| {
            ensure((0..=100).contains(&point.utilization), "utilization", "must be from 0 to 100")?;
            ensure(
                at == 0 || self.0[at - 1].utilization < point.utilization,
                "utilization",
                "must be greater than that of the point before",
            )?;
            ensure((0..=MAX_POINT_SCORE).contains(&point.score), "score", "must be from 0 to 10")
        })
    }

    /// The score, up to [`MAX_SCORE`], for using this much of a capacity.
    pub(super) fn score(&self, used: i64, capacity: i64) -> i64 {
        let utilization = percentage(used, capacity);
        let scaled = |point: &Point| point.score * MAX_SCORE / MAX_POINT_SCORE;
        let (before, after) = self.0.split_at(self.0.partition_point(|point| point.utilization < utilization));
        match (before.last(), after.first()) {
            (Some(a), Some(b)) => scaled(a) + (scaled(b) - scaled(a)) * (utilization - a.utilization) / (b.utilization - a.utilization),
            (a, b) => a.or(b).map_or(0, scaled),
        }
    }
}

/// `part` as a percentage of `whole`, rounded down, from 0 to 100.
pub(super) fn percentage(part: i64, whole: i64) -> i64 {
    // This runs for each node, and a division of 128 bits is slow.
    if let Some(percent) = part.checked_mul(100).and_then(|scaled| scaled.checked_div(whole)) {
        return percent.clamp(0, 100);
    }
    (i128::from(part) * 100).checked_div(whole.into()).map_or(100, |percent| percent.clamp(0, 100) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_lie_on_the_lines_between_the_points() {
        let shape = Shape([(20, 2), (60, 10), (80, 0)].map(|(utilization, score)| Point { utilization, score }).into());
        assert_eq!([0, 20, 40, 60, 70, 80, 500].map(|used| shape.score(used, 100)), [20, 20, 60, 100, 50, 0, 0]);
        assert_eq!([Shape::falling().score(1, 0), Shape::falling().score(i64::MAX / 2, i64::MAX)], [0, 51]);
    }
}
