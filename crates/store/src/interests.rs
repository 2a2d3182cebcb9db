//! Who cares about which keys: many keys and ranges, and a search for those that some keys lie in, without a look at the others.
//!
//! All keys of a range begin with its stem, the bytes that its first key and its end have in common; one key is its own stem. So the
//! ranges that a key may lie in are among those whose stem it begins with, and there is one place to look for each length that stems have.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use tricorn_mvcc::Span;

/// A key, and the end of its range as etcd writes it. They are ordered by the first, then by the second. Clones share their bytes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Keys {
    both: Arc<[u8]>,
    length_of_key: usize,
}

impl Keys {
    pub fn new(key: &[u8], range_end: &[u8]) -> Self {
        Self { both: key.iter().chain(range_end).copied().collect(), length_of_key: key.len() }
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        self.both.split_at(self.length_of_key)
    }

    pub fn span(&self) -> Span<'_> {
        let (key, range_end) = self.parts();
        Span::new(key, range_end)
    }

    fn length_of_stem(&self) -> usize {
        match self.span() {
            Span::One(key) => key.len(),
            Span::From(_) => 0,
            Span::Until(start, end) => start.iter().zip(end).take_while(|(one, other)| one == other).count(),
        }
    }
}

impl Ord for Keys {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for Keys {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Those who care about the same keys, by their numbers.
pub(crate) enum Group<T> {
    /// Most are alone, and a map has room for eleven from its start.
    One(u64, T),
    Many(BTreeMap<u64, T>),
}

impl<T> Group<T> {
    pub fn len(&self) -> usize {
        if let Self::Many(all) = self { all.len() } else { 1 }
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        let (one, many) = match self {
            Self::One(_, thing) => (Some(thing), None),
            Self::Many(all) => (None, Some(all.values())),
        };
        one.into_iter().chain(many.unwrap_or_default())
    }

    fn add(&mut self, number: u64, thing: T) {
        let mut all = match std::mem::replace(self, Self::Many(BTreeMap::new())) {
            Self::One(number, thing) => [(number, thing)].into(),
            Self::Many(all) => all,
        };
        all.insert(number, thing);
        *self = Self::Many(all);
    }

    /// Takes one out. Whether any other is left.
    fn outlives(&mut self, number: u64) -> bool {
        match self {
            Self::One(only, _) => *only != number,
            Self::Many(all) => {
                all.remove(&number);
                !all.is_empty()
            }
        }
    }
}

/// Things, each with a number of its own and with a key or a range.
pub(crate) struct Interests<T> {
    by_length_of_stem: BTreeMap<usize, BTreeMap<Keys, Group<T>>>,
}

impl<T> Default for Interests<T> {
    fn default() -> Self {
        Self { by_length_of_stem: BTreeMap::new() }
    }
}

impl<T> Interests<T> {
    pub fn add(&mut self, keys: Keys, number: u64, thing: T) {
        match self.by_length_of_stem.entry(keys.length_of_stem()).or_default().entry(keys) {
            Entry::Vacant(place) => drop(place.insert(Group::One(number, thing))),
            Entry::Occupied(mut group) => group.get_mut().add(number, thing),
        }
    }

    pub fn remove(&mut self, keys: &Keys, number: u64) {
        let Entry::Occupied(mut groups) = self.by_length_of_stem.entry(keys.length_of_stem()) else { return };
        if groups.get_mut().get_mut(keys).is_some_and(|group| !group.outlives(number)) {
            groups.get_mut().remove(keys);
        }
        if groups.get().is_empty() {
            groups.remove();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_length_of_stem.is_empty()
    }

    pub fn groups(&self) -> impl Iterator<Item = &Group<T>> {
        self.by_length_of_stem.values().flat_map(BTreeMap::values)
    }

    /// Shows each group, once, the part of `keyed` that it cares about, if there is one. `keyed` is in the order of its keys.
    pub fn concerned<K>(&self, keyed: &[(&[u8], K)], mut show: impl FnMut(&Group<T>, &[(&[u8], K)])) {
        for (length, groups) in &self.by_length_of_stem {
            for alike in keyed.chunk_by(|(one, _), (next, _)| one.get(..*length) == next.get(..*length)) {
                let Some(stem) = alike.first().and_then(|(key, _)| key.get(..*length)) else { continue };
                for (keys, group) in groups.range(Keys::new(stem, &[])..).take_while(|(keys, _)| keys.parts().0.starts_with(stem)) {
                    let (span, from_start) = (keys.span(), &alike[alike.partition_point(|(key, _)| *key < keys.parts().0)..]);
                    let inside = &from_start[..from_start.partition_point(|(key, _)| span.contains(key))];
                    if !inside.is_empty() {
                        show(group, inside);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&[0, 1, 255][..]), 0..4)
    }

    proptest! {
        #[test]
        fn each_is_shown_once_what_lies_in_its_span(spans in vec((key(), key(), any::<bool>()), 0..30), mut keys in vec(key(), 0..30)) {
            let numbered = || (0..).zip(&spans);
            let mut interests = Interests::default();
            numbered().for_each(|(number, (key, end, _))| interests.add(Keys::new(key, end), number, number));
            numbered().filter(|(_, (.., stays))| !stays).for_each(|(number, (key, end, _))| interests.remove(&Keys::new(key, end), number));
            keys.sort();
            let keyed: Vec<(&[u8], usize)> = keys.iter().map(|key| &key[..]).zip(0..).collect();

            let mut shown: Vec<(u64, Vec<usize>)> = Vec::new();
            interests.concerned(&keyed, |group, inside| {
                shown.extend(group.values().map(|number| (*number, inside.iter().map(|(_, place)| *place).collect())));
            });
            shown.sort();
            let inside = |span: Span<'_>| keyed.iter().filter(|(key, _)| span.contains(key)).map(|(_, place)| *place).collect::<Vec<_>>();
            let staying = numbered().filter(|(_, (.., stays))| *stays).map(|(number, (key, end, _))| (number, inside(Span::new(key, end))));
            prop_assert_eq!(shown, staying.filter(|(_, inside)| !inside.is_empty()).collect::<Vec<_>>());

            numbered().for_each(|(number, (key, end, _))| interests.remove(&Keys::new(key, end), number));
            prop_assert!(interests.is_empty());
        }
    }
}
