//! Sets of completion indexes, and their text form in a Job's status, such as "1,3-5,7".

use std::fmt;

/// A set of indexes, stored as sorted, disjoint, inclusive intervals, because a Job may have billions of completions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses the text form, dropping malformed intervals and indexes from `completions` up.
    pub(super) fn parse(text: &str, completions: i32) -> Self {
        let interval = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.parse::<i32>().ok()?, last.parse::<i32>().ok()?.min(completions - 1));
            (0..=last).contains(&first).then_some((first, last))
        };
        text.split(',').filter_map(interval).collect()
    }

    /// This set with the indexes in `more` added.
    #[must_use]
    pub(super) fn with(&self, more: impl IntoIterator<Item = i32>) -> Self {
        self.0.iter().copied().chain(more.into_iter().map(|index| (index, index))).collect()
    }

    /// The union of this set and `other`.
    #[must_use]
    pub(super) fn union(&self, other: &Self) -> Self {
        self.0.iter().chain(&other.0).copied().collect()
    }

    pub(super) fn contains(&self, index: i32) -> bool {
        let at = self.0.partition_point(|interval| interval.1 < index);
        self.0.get(at).is_some_and(|interval| interval.0 <= index)
    }

    /// The number of indexes.
    pub(super) fn count(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The number of indexes that are also in `other`.
    pub(super) fn intersection_count(&self, other: &Self) -> i32 {
        let mut count = 0;
        for (first, last) in &self.0 {
            let from = other.0.partition_point(|interval| interval.1 < *first);
            let overlapping = other.0[from..].iter().take_while(|interval| interval.0 <= *last);
            count += overlapping.map(|interval| interval.1.min(*last) - interval.0.max(*first) + 1).sum::<i32>();
        }
        count
    }

    /// The first `limit` indexes below `completions` that are not in this set.
    pub(super) fn first_missing(&self, completions: i32, limit: usize) -> Vec<i32> {
        let starts = std::iter::once(0).chain(self.0.iter().map(|interval| interval.1 + 1));
        let ends = self.0.iter().map(|interval| interval.0).chain([completions]);
        starts.zip(ends).flat_map(|(from, to)| from..to).take(limit).collect()
    }
}

impl FromIterator<(i32, i32)> for Indexes {
    fn from_iter<T: IntoIterator<Item = (i32, i32)>>(intervals: T) -> Self {
        let mut all: Vec<(i32, i32)> = intervals.into_iter().collect();
        all.sort_unstable();
        all.dedup_by(|next, interval| {
            let is_adjacent = next.0 <= interval.1 + 1;
            if is_adjacent {
                interval.1 = interval.1.max(next.1);
            }
            is_adjacent
        });
        Self(all)
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_form_is_parsed_and_normalized() {
        for (text, completions, expected) in [
            ("", 10, ""),
            ("0", 10, "0"),
            ("0,1", 10, "0,1"),
            ("1,3-5,7", 10, "1,3-5,7"),
            ("x,2,-3,5-4", 10, "2"),
            ("3-5,0,1,2,9", 10, "0-5,9"),
            // A Job whose `completions` was reduced.
            ("1,3-5,7", 5, "1,3,4"),
            ("0-9", 0, ""),
            ("0-2147483645", i32::MAX, "0-2147483645"),
        ] {
            assert_eq!(Indexes::parse(text, completions).to_string(), expected, "{text} below {completions}");
        }
    }

    #[test]
    fn set_operations() {
        let some = Indexes::parse("1,3-5,8", 10);
        assert_eq!(some.count(), 5);
        assert_eq!((0..10).filter(|index| some.contains(*index)).collect::<Vec<_>>(), [1, 3, 4, 5, 8]);
        assert_eq!(some.with([2, 8, 0]).to_string(), "0-5,8");
        assert_eq!(some.union(&Indexes::parse("5-7", 10)).to_string(), "1,3-8");
        for (other, expected) in [("", 0), ("0-9", 5), ("0,2,6", 0), ("4-8", 3), ("1,4,9", 2)] {
            let other = Indexes::parse(other, 10);
            assert_eq!((some.intersection_count(&other), other.intersection_count(&some)), (expected, expected), "{other}");
        }
        assert_eq!(some.first_missing(10, 9), [0, 2, 6, 7, 9]);
        assert_eq!(some.first_missing(10, 2), [0, 2]);
        assert_eq!(some.first_missing(9, 9), [0, 2, 6, 7]);
        assert_eq!(Indexes::default().first_missing(2, 5), [0, 1]);
    }
}
