//! Who cares about which keys: many keys and ranges, and a search for those that some keys lie in, without a look at the others.
//!
//! An interval tree (Cormen et al., *Introduction to Algorithms*, "Interval trees") that is kept level as an AVL tree: it is in the order of the
//! first keys, and each node knows how far the ranges at and below it reach. All keys of a batch go down it together.

use std::cmp::Ordering;
use std::collections::BTreeMap;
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

    /// Sorts as their ends do: whether there is none, where it is, and whether that key is inside.
    fn reach(&self) -> (bool, &[u8], bool) {
        match self.span() {
            Span::One(key) => (false, key, true),
            Span::Until(_, end) => (false, end, false),
            Span::From(_) => (true, &[], false),
        }
    }

    /// The part of `keyed` that does not lie behind them.
    fn up_to_end<'a, 'k, K>(&self, keyed: &'a [(&'k [u8], K)]) -> &'a [(&'k [u8], K)] {
        let reach = self.reach();
        &keyed[..keyed.partition_point(|(key, _)| (false, *key, false) < reach)]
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
pub(crate) struct Interests<T>(Option<Box<Node<T>>>);

struct Node<T> {
    keys: Keys,
    group: Group<T>,
    /// Those with lesser keys, and those with greater ones.
    sides: [Interests<T>; 2],
    /// Of this node with all below it: the keys that end last, the nodes on the longest way down, and the things.
    farthest: Keys,
    height: u8,
    things: u32,
}

impl<T> Default for Interests<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Interests<T> {
    pub fn add(&mut self, keys: Keys, number: u64, thing: T) {
        let Some(node) = &mut self.0 else {
            let (farthest, group) = (keys.clone(), Group::One(number, thing));
            self.0 = Some(Box::new(Node { keys, group, sides: Default::default(), farthest, height: 1, things: 1 }));
            return;
        };
        match keys.cmp(&node.keys) {
            Ordering::Equal => node.group.add(number, thing),
            order => node.sides[usize::from(order.is_gt())].add(keys, number, thing),
        }
        node.level();
    }

    pub fn remove(&mut self, keys: &Keys, number: u64) {
        let Some(node) = &mut self.0 else { return };
        let order = keys.cmp(&node.keys);
        if order.is_ne() {
            node.sides[usize::from(order.is_gt())].remove(keys, number);
        } else if !node.group.outlives(number) {
            let Some(next) = node.sides[1].take_first() else {
                self.0 = node.sides[0].0.take();
                return;
            };
            (node.keys, node.group) = (next.keys, next.group);
        }
        node.level();
    }

    fn take_first(&mut self) -> Option<Box<Node<T>>> {
        let node = self.0.as_mut()?;
        if let Some(first) = node.sides[0].take_first() {
            node.level();
            return Some(first);
        }
        let rest = node.sides[1].0.take();
        std::mem::replace(&mut self.0, rest)
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |node| node.things as usize)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// All of them, in no order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        let mut left = Vec::from_iter(self.0.as_deref());
        let nodes = std::iter::from_fn(move || left.pop().inspect(|node| left.extend(node.below())));
        nodes.flat_map(|node| node.group.values())
    }

    /// Shows each group, once, the part of `keyed` that it cares about, if there is one. `keyed` is in the order of its keys.
    pub fn concerned<K>(&self, keyed: &[(&[u8], K)], show: &mut impl FnMut(&Group<T>, &[(&[u8], K)])) {
        let Some(node) = self.0.as_ref().filter(|_| !keyed.is_empty()) else { return };
        let keyed = node.farthest.up_to_end(keyed);
        let from_start = &keyed[keyed.partition_point(|(key, _)| *key < node.keys.parts().0)..];
        node.sides[0].concerned(keyed, show);
        let inside = node.keys.up_to_end(from_start);
        if !inside.is_empty() {
            show(&node.group, inside);
        }
        node.sides[1].concerned(from_start, show);
    }
}

impl<T> Node<T> {
    fn below(&self) -> impl Iterator<Item = &Self> {
        self.sides.iter().filter_map(|side| side.0.as_deref())
    }

    /// To be called when one thing has come or gone, here or below.
    fn level(self: &mut Box<Self>) {
        let [lesser, greater] = self.sides.each_ref().map(Interests::height);
        if lesser.abs_diff(greater) <= 1 {
            return self.sum_up();
        }
        let tall = usize::from(greater > lesser);
        if let Some(child) = self.sides[tall].0.as_mut().filter(|child| child.sides[1 - tall].height() > child.sides[tall].height()) {
            child.lift(1 - tall);
        }
        self.lift(tall);
    }

    /// Has the child on one side take its place.
    fn lift(self: &mut Box<Self>, side: usize) {
        let Some(mut child) = self.sides[side].0.take() else { return };
        self.sides[side].0 = child.sides[1 - side].0.take();
        self.sum_up();
        let former = std::mem::replace(self, child);
        self.sides[1 - side].0 = Some(former);
        self.sum_up();
    }

    fn sum_up(&mut self) {
        let farthest = self.below().map(|node| &node.farthest).chain([&self.keys]).max_by_key(|keys| keys.reach());
        self.farthest = farthest.unwrap_or(&self.keys).clone();
        self.height = 1 + self.below().map(|node| node.height).max().unwrap_or(0);
        self.things = u32::try_from(self.group.len() + self.sides.iter().map(Interests::len).sum::<usize>()).unwrap_or(u32::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn is_level<T>(interests: &Interests<T>) -> bool {
        interests.0.as_deref().is_none_or(|Node { sides: [lesser, greater], height, .. }| {
            let heights = [lesser, greater].map(Interests::height);
            heights[0].abs_diff(heights[1]) <= 1 && *height == 1 + heights[0].max(heights[1]) && is_level(lesser) && is_level(greater)
        })
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&[0, 1, 255][..]), 0..4)
    }

    proptest! {
        #[test]
        fn each_is_shown_once_what_lies_in_its_span(spans in vec((key(), key(), any::<bool>()), 0..80), mut keys in vec(key(), 0..30)) {
            let numbered = || (0..).zip(&spans);
            let mut interests = Interests::default();
            numbered().for_each(|(number, (key, end, _))| interests.add(Keys::new(key, end), number, number));
            numbered().filter(|(_, (.., stays))| !stays).for_each(|(number, (key, end, _))| interests.remove(&Keys::new(key, end), number));
            let left: Vec<u64> = numbered().filter(|(_, (.., stays))| *stays).map(|(number, _)| number).collect();
            prop_assert_eq!((interests.len(), Vec::from_iter(BTreeSet::from_iter(interests.values().copied()))), (left.len(), left));
            prop_assert!(is_level(&interests));
            keys.sort();
            let keyed: Vec<(&[u8], usize)> = keys.iter().map(|key| &key[..]).zip(0..).collect();

            let mut shown: Vec<(u64, Vec<usize>)> = Vec::new();
            interests.concerned(&keyed, &mut |group, inside| {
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
