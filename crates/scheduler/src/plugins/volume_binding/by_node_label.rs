//! Narrows down volumes and storage capacities to those that a node may reach, so that not all are checked for each node.

use ahash::HashMap;

use crate::cache::NodeInfo;

/// Keys with values.
type Labels<'a> = Vec<(&'a str, &'a str)>;

/// Items, each filed under the node labels of which a node needs at least one.
pub(super) struct ByNodeLabel<T> {
    items: Vec<T>,
    /// Positions in `items`, by the key and the value of a label.
    by_label: HashMap<String, HashMap<String, Vec<usize>>>,
    anywhere: Vec<usize>,
}

impl<T> ByNodeLabel<T> {
    /// `labels` returns `None` for an item that needs no particular label.
    pub(super) fn new(items: Vec<T>, labels: fn(&T) -> Option<Labels<'_>>) -> Self {
        let (mut by_label, mut anywhere) = (HashMap::<String, HashMap<String, Vec<usize>>>::default(), Vec::new());
        for (at, item) in items.iter().enumerate() {
            match labels(item) {
                Some(labels) => {
                    for (key, value) in labels {
                        by_label.entry(key.to_owned()).or_default().entry(value.to_owned()).or_default().push(at);
                    }
                }
                None => anywhere.push(at),
            }
        }
        Self { items, by_label, anywhere }
    }

    /// The items that the node may reach, in their original order. The caller must still check them.
    pub(super) fn near(&self, node: &NodeInfo) -> impl Iterator<Item = &T> + use<'_, T> {
        let labeled = self.by_label.iter().filter_map(|(key, values)| values.get(node.labels().get(key)?));
        let mut positions: Vec<usize> = labeled.flatten().chain(&self.anywhere).copied().collect();
        positions.sort_unstable();
        positions.into_iter().map(|at| &self.items[at])
    }
}
