//! Finds the watchers whose key or range contains given keys, without visiting the others.
//!
//! This is an interval tree (Cormen et al., *Introduction to Algorithms*, "Interval trees") balanced as an AVL tree. It is ordered by start
//! key, and each node knows the maximum end in its subtree. All keys of a batch descend together.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use tricorn_mvcc::Span;

/// A key and a range end in etcd's convention, ordered by key and then by end. Clones share the bytes.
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

    /// A sort key for the end: whether there is none, the end key, and whether that key is included.
    fn reach(&self) -> (bool, &[u8], bool) {
        match self.span() {
            Span::One(key) => (false, key, true),
            Span::Until(_, end) => (false, end, false),
            Span::From(_) => (true, &[], false),
        }
    }

    /// The prefix of `keyed` that is not past the end.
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

/// The values with the same key range, by id.
pub(crate) enum Group<T> {
    /// Most groups have one value, and a `BTreeMap` would allocate space for eleven.
    One(u64, T),
    Many(BTreeMap<u64, T>),
}

impl<T> Group<T> {
    pub fn len(&self) -> usize {
        if let Self::Many(all) = self { all.len() } else { 1 }
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        let (one, many) = match self {
            Self::One(_, value) => (Some(value), None),
            Self::Many(all) => (None, Some(all.values())),
        };
        one.into_iter().chain(many.unwrap_or_default())
    }

    fn add(&mut self, number: u64, value: T) {
        let mut all = match std::mem::replace(self, Self::Many(BTreeMap::new())) {
            Self::One(number, value) => [(number, value)].into(),
            Self::Many(all) => all,
        };
        all.insert(number, value);
        *self = Self::Many(all);
    }

    /// Removes a value. Returns whether any other is left.
    fn remove(&mut self, number: u64) -> bool {
        match self {
            Self::One(only, _) => *only != number,
            Self::Many(all) => {
                all.remove(&number);
                !all.is_empty()
            }
        }
    }
}

/// Values indexed by key range, each with a unique id.
pub(crate) struct IntervalTree<T>(Option<Box<Node<T>>>);

struct Node<T> {
    keys: Keys,
    group: Group<T>,
    /// The subtrees with lesser and greater keys.
    sides: [IntervalTree<T>; 2],
    /// Summaries of this subtree: the range that ends last, the height, and the number of values.
    max_end: Keys,
    height: u8,
    count: u32,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> IntervalTree<T> {
    pub fn add(&mut self, keys: Keys, number: u64, value: T) {
        let Some(node) = &mut self.0 else {
            let (max_end, group) = (keys.clone(), Group::One(number, value));
            self.0 = Some(Box::new(Node { keys, group, sides: Default::default(), max_end, height: 1, count: 1 }));
            return;
        };
        match keys.cmp(&node.keys) {
            Ordering::Equal => node.group.add(number, value),
            order => node.sides[usize::from(order.is_gt())].add(keys, number, value),
        }
        node.rebalance();
    }

    pub fn remove(&mut self, keys: &Keys, number: u64) {
        let Some(node) = &mut self.0 else { return };
        let order = keys.cmp(&node.keys);
        if order.is_ne() {
            node.sides[usize::from(order.is_gt())].remove(keys, number);
        } else if !node.group.remove(number) {
            let Some(next) = node.sides[1].take_first() else {
                self.0 = node.sides[0].0.take();
                return;
            };
            (node.keys, node.group) = (next.keys, next.group);
        }
        node.rebalance();
    }

    fn take_first(&mut self) -> Option<Box<Node<T>>> {
        let node = self.0.as_mut()?;
        if let Some(first) = node.sides[0].take_first() {
            node.rebalance();
            return Some(first);
        }
        let rest = node.sides[1].0.take();
        std::mem::replace(&mut self.0, rest)
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |node| node.count as usize)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// All values, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        let mut left = Vec::from_iter(self.0.as_deref());
        let nodes = std::iter::from_fn(move || left.pop().inspect(|node| left.extend(node.below())));
        nodes.flat_map(|node| node.group.values())
    }

    /// Calls `visit` once for each group whose range contains some of `keyed`, with that part. `keyed` must be sorted by key.
    pub fn for_each_match<K>(&self, keyed: &[(&[u8], K)], visit: &mut impl FnMut(&Group<T>, &[(&[u8], K)])) {
        let Some(node) = self.0.as_ref().filter(|_| !keyed.is_empty()) else { return };
        let keyed = node.max_end.up_to_end(keyed);
        let from_start = &keyed[keyed.partition_point(|(key, _)| *key < node.keys.parts().0)..];
        node.sides[0].for_each_match(keyed, visit);
        let inside = node.keys.up_to_end(from_start);
        if !inside.is_empty() {
            visit(&node.group, inside);
        }
        node.sides[1].for_each_match(from_start, visit);
    }
}

impl<T> Node<T> {
    fn below(&self) -> impl Iterator<Item = &Self> {
        self.sides.iter().filter_map(|side| side.0.as_deref())
    }

    /// Restores balance and summaries after one insertion or removal in this subtree.
    fn rebalance(self: &mut Box<Self>) {
        let [lesser, greater] = self.sides.each_ref().map(IntervalTree::height);
        if lesser.abs_diff(greater) <= 1 {
            return self.update_summary();
        }
        let tall = usize::from(greater > lesser);
        if let Some(child) = self.sides[tall].0.as_mut().filter(|child| child.sides[1 - tall].height() > child.sides[tall].height()) {
            child.rotate(1 - tall);
        }
        self.rotate(tall);
    }

    /// Rotates the child on `side` into this node's position.
    fn rotate(self: &mut Box<Self>, side: usize) {
        let Some(mut child) = self.sides[side].0.take() else { return };
        self.sides[side].0 = child.sides[1 - side].0.take();
        self.update_summary();
        let former = std::mem::replace(self, child);
        self.sides[1 - side].0 = Some(former);
        self.update_summary();
    }

    fn update_summary(&mut self) {
        let max_end = self.below().map(|node| &node.max_end).chain([&self.keys]).max_by_key(|keys| keys.reach());
        self.max_end = max_end.unwrap_or(&self.keys).clone();
        self.height = 1 + self.below().map(|node| node.height).max().unwrap_or(0);
        self.count = u32::try_from(self.group.len() + self.sides.iter().map(IntervalTree::len).sum::<usize>()).unwrap_or(u32::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn is_balanced<T>(tree: &IntervalTree<T>) -> bool {
        tree.0.as_deref().is_none_or(|Node { sides: [lesser, greater], height, .. }| {
            let heights = [lesser, greater].map(IntervalTree::height);
            heights[0].abs_diff(heights[1]) <= 1 && *height == 1 + heights[0].max(heights[1]) && is_balanced(lesser) && is_balanced(greater)
        })
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&[0, 1, 255][..]), 0..4)
    }

    proptest! {
        #[test]
        fn each_value_gets_its_keys_once(spans in vec((key(), key(), any::<bool>()), 0..80), mut keys in vec(key(), 0..30)) {
            let numbered = || (0..).zip(&spans);
            let mut tree = IntervalTree::default();
            numbered().for_each(|(number, (key, end, _))| tree.add(Keys::new(key, end), number, number));
            numbered().filter(|(_, (.., stays))| !stays).for_each(|(number, (key, end, _))| tree.remove(&Keys::new(key, end), number));
            let left: Vec<u64> = numbered().filter(|(_, (.., stays))| *stays).map(|(number, _)| number).collect();
            prop_assert_eq!((tree.len(), Vec::from_iter(BTreeSet::from_iter(tree.values().copied()))), (left.len(), left));
            prop_assert!(is_balanced(&tree));
            keys.sort();
            let keyed: Vec<(&[u8], usize)> = keys.iter().map(|key| &key[..]).zip(0..).collect();

            let mut visited: Vec<(u64, Vec<usize>)> = Vec::new();
            tree.for_each_match(&keyed, &mut |group, inside| {
                visited.extend(group.values().map(|number| (*number, inside.iter().map(|(_, place)| *place).collect())));
            });
            visited.sort();
            let inside = |span: Span<'_>| keyed.iter().filter(|(key, _)| span.contains(key)).map(|(_, place)| *place).collect::<Vec<_>>();
            let staying = numbered().filter(|(_, (.., stays))| *stays).map(|(number, (key, end, _))| (number, inside(Span::new(key, end))));
            prop_assert_eq!(visited, staying.filter(|(_, inside)| !inside.is_empty()).collect::<Vec<_>>());

            numbered().for_each(|(number, (key, end, _))| tree.remove(&Keys::new(key, end), number));
            prop_assert!(tree.is_empty());
        }
    }
}
