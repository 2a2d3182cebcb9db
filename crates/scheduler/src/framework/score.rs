//! The Score stage. Each plugin gives each feasible node 0 to 100 points, and the weighted sum decides.

use crate::cache::NodeInfo;

pub(crate) const MAX_SCORE: i64 = 100;

type ScoreAll<'a> = Box<dyn Fn(&[&NodeInfo]) -> Vec<i64> + 'a>;

/// The Score stage of one plugin for one pod.
pub(crate) struct Scorer<'a> {
    score_all: ScoreAll<'a>,
    normalize: fn(&mut [i64]),
}

impl<'a> Scorer<'a> {
    pub(crate) fn new(score: impl Fn(&NodeInfo) -> i64 + 'a) -> Self {
        Self { score_all: Box::new(move |nodes| nodes.iter().map(|node| score(node)).collect()), normalize: |_| {} }
    }

    /// Adds the step that maps the raw scores of all nodes to the range from 0 to [`MAX_SCORE`].
    pub(crate) fn normalized_by(self, normalize: fn(&mut [i64])) -> Self {
        Self { normalize, ..self }
    }

    /// Adds the weighted score of each node to its total.
    pub(super) fn add_to(&self, totals: &mut [i64], nodes: &[&NodeInfo], weight: i64) {
        let mut scores = (self.score_all)(nodes);
        (self.normalize)(&mut scores);
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total = total.saturating_add(weight * score));
    }
}

/// Scales scores so that the highest becomes [`MAX_SCORE`].
pub(crate) fn normalize(scores: &mut [i64]) {
    if let Some(highest) = scores.iter().copied().max().filter(|highest| *highest != 0) {
        scores.iter_mut().for_each(|score| *score = *score * MAX_SCORE / highest);
    }
}

/// Like [`normalize`], for raw scores where lower is better.
pub(crate) fn normalize_reversed(scores: &mut [i64]) {
    normalize(scores);
    scores.iter_mut().for_each(|score| *score = MAX_SCORE - *score);
}
