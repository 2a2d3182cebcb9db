//! Who cares about which keys: many keys and ranges, and a search for those that some keys lie in, without a look at the others.
//!
//! All keys of a range begin with its stem, the bytes that its first key and its end have in common; one key is its own stem. So the
//! ranges that a key may lie in are among those whose stem it begins with, and there is one place to look for each length that stems have.

use bytes::Bytes;
use std::collections::BTreeMap;
use tricorn_mvcc::Span;

/// Those who care about the same keys, by their numbers.
pub(crate) type Group<T> = BTreeMap<u64, T>;

/// Groups by their first key and the end of their range.
type Ranges<T> = BTreeMap<(Bytes, Bytes), Group<T>>;

/// Things, each with a number of its own and with a key or a range as etcd writes it.
pub(crate) struct Interests<T> {
    by_length_of_stem: BTreeMap<usize, Ranges<T>>,
}

impl<T> Default for Interests<T> {
    fn default() -> Self {
        Self { by_length_of_stem: BTreeMap::new() }
    }
}

fn length_of_stem(key: &[u8], range_end: &[u8]) -> usize {
    match Span::new(key, range_end) {
        Span::One(key) => key.len(),
        Span::From(_) => 0,
        Span::Until(start, end) => start.iter().zip(end).take_while(|(one, other)| one == other).count(),
    }
}

impl<T> Interests<T> {
    pub fn add(&mut self, key: Bytes, range_end: Bytes, number: u64, thing: T) {
        let ranges = self.by_length_of_stem.entry(length_of_stem(&key, &range_end)).or_default();
        ranges.entry((key, range_end)).or_default().insert(number, thing);
    }

    pub fn remove(&mut self, key: &Bytes, range_end: &Bytes, number: u64) {
        let length = length_of_stem(key, range_end);
        tidy(&mut self.by_length_of_stem, &length, |ranges| {
            tidy(ranges, &(key.clone(), range_end.clone()), |group| drop(group.remove(&number)));
        });
    }

    pub fn is_empty(&self) -> bool {
        self.by_length_of_stem.is_empty()
    }

    pub fn groups(&self) -> impl Iterator<Item = &Group<T>> {
        self.by_length_of_stem.values().flat_map(BTreeMap::values)
    }

    /// Shows each group, once, the part of `keyed` that it cares about, if there is one. `keyed` is in the order of its keys.
    pub fn concerned<K>(&self, keyed: &[(&[u8], K)], mut show: impl FnMut(&Group<T>, &[(&[u8], K)])) {
        for (length, ranges) in &self.by_length_of_stem {
            for alike in keyed.chunk_by(|(one, _), (next, _)| one.get(..*length) == next.get(..*length)) {
                let Some(stem) = alike.first().and_then(|(key, _)| key.get(..*length)) else { continue };
                let from_stem = ranges.range((Bytes::copy_from_slice(stem), Bytes::new())..);
                for ((start, end), group) in from_stem.take_while(|((start, _), _)| start.starts_with(stem)) {
                    let (span, from_start) = (Span::new(start, end), &alike[alike.partition_point(|(key, _)| *key < &start[..])..]);
                    let inside = &from_start[..from_start.partition_point(|(key, _)| span.contains(key))];
                    if !inside.is_empty() {
                        show(group, inside);
                    }
                }
            }
        }
    }
}

/// Takes something out of an inner map, which goes with the last that it holds.
fn tidy<K: Ord, A, B>(outer: &mut BTreeMap<K, BTreeMap<A, B>>, key: &K, take_out: impl FnOnce(&mut BTreeMap<A, B>)) {
    let Some(inner) = outer.get_mut(key) else { return };
    take_out(inner);
    if inner.is_empty() {
        outer.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Bytes> {
        vec(prop::sample::select(&[0, 1, 255][..]), 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn each_is_shown_once_what_lies_in_its_span(spans in vec((key(), key(), any::<bool>()), 0..30), mut keys in vec(key(), 0..30)) {
            let numbered = || (0..).zip(&spans);
            let mut interests = Interests::default();
            numbered().for_each(|(number, (key, end, _))| interests.add(key.clone(), end.clone(), number, ()));
            numbered().filter(|(_, (.., stays))| !stays).for_each(|(number, (key, end, _))| interests.remove(key, end, number));
            keys.sort();
            let keyed: Vec<(&[u8], usize)> = keys.iter().map(|key| &key[..]).zip(0..).collect();

            let mut shown: Vec<(u64, Vec<usize>)> = Vec::new();
            interests.concerned(&keyed, |group, inside| {
                shown.extend(group.keys().map(|number| (*number, inside.iter().map(|(_, place)| *place).collect())));
            });
            shown.sort();
            let inside = |span: Span<'_>| keyed.iter().filter(|(key, _)| span.contains(key)).map(|(_, place)| *place).collect::<Vec<_>>();
            let staying = numbered().filter(|(_, (.., stays))| *stays).map(|(number, (key, end, _))| (number, inside(Span::new(key, end))));
            prop_assert_eq!(shown, staying.filter(|(_, inside)| !inside.is_empty()).collect::<Vec<_>>());

            numbered().for_each(|(number, (key, end, _))| interests.remove(key, end, number));
            prop_assert!(interests.is_empty());
        }
    }
}
