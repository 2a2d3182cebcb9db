//! Random selection in rounds: every item is drawn once before any repeats.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;

/// A bag of items that is reshuffled whenever it is empty.
#[derive(Debug)]
pub struct ShuffleBag<T> {
    all: Vec<T>,
    left: Vec<T>,
}

impl<T: Clone> ShuffleBag<T> {
    /// A bag of these items.
    pub fn new(all: Vec<T>) -> Self {
        Self { all, left: Vec::new() }
    }

    /// The next item; `None` only if there are no items.
    pub fn draw_one(&mut self, rng: &mut StdRng) -> Option<T> {
        self.draw(rng, 1).pop()
    }

    /// The next `count` items, or as many as are left in this round.
    pub fn draw(&mut self, rng: &mut StdRng, count: usize) -> Vec<T> {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
            self.left.shuffle(rng);
        }
        self.left.split_off(self.left.len().saturating_sub(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn each_item_is_drawn_once_per_round() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut bag = ShuffleBag::new((0..10).collect());
        let mut round = || -> Vec<i32> { [4, 4, 4].into_iter().flat_map(|count| bag.draw(&mut rng, count)).collect() };
        let (first, second) = (round(), round());
        assert_ne!(first, second);
        for mut round in [first, second] {
            round.sort_unstable();
            assert_eq!(round, (0..10).collect::<Vec<_>>());
        }
        assert_eq!(ShuffleBag::<i32>::new(Vec::new()).draw_one(&mut rng), None);
    }
}
