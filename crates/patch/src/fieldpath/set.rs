//! [`FieldSet`]: a tree of field paths with the set operations that ownership needs.

use std::collections::{BTreeMap, btree_map};

use super::element;

/// A set of field paths. A path may be in the set without its parents, and a parent without its children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    pub(super) entries: BTreeMap<Box<str>, Entry>,
}

/// A node of the tree: whether the path that ends here is in the set, and its children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) member: bool,
    pub(super) children: FieldSet,
}

impl FieldSet {
    /// Whether no path is in the set.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds the path of struct fields `names`, for example `["spec", "replicas"]`.
    pub fn insert_fields(&mut self, names: &[&str]) {
        let Some((first, rest)) = names.split_first() else { return };
        let entry = self.entry(&element::field(first));
        if rest.is_empty() {
            entry.member = true;
        } else {
            entry.children.insert_fields(rest);
        }
    }

    /// Whether the path of struct fields `names` is in the set.
    pub(crate) fn has_fields(&self, names: &[&str]) -> bool {
        match names {
            [] => false,
            [last] => self.has_member(&element::field(last)),
            [first, rest @ ..] => self.children(&element::field(first)).is_some_and(|children| children.has_fields(rest)),
        }
    }

    /// Whether the path of this single element is in the set.
    pub(crate) fn has_member(&self, path_element: &str) -> bool {
        self.find(path_element).is_some_and(|e| e.member)
    }

    /// The children of `path_element`, if it has any.
    pub(crate) fn children(&self, path_element: &str) -> Option<&FieldSet> {
        self.find(path_element).map(|e| &e.children).filter(|b| !b.is_empty())
    }

    /// Adds `children` under `path_element`, and the element itself if `member` is set.
    pub(crate) fn put(&mut self, path_element: String, member: bool, children: FieldSet) {
        if !member && children.is_empty() {
            return;
        }
        let entry = self.entries.entry(path_element.into_boxed_str()).or_default();
        entry.member |= member;
        entry.children.union(children);
    }

    /// Adds a list item and its children. Items with duplicate keys cannot be told apart, so only their key is recorded.
    pub(crate) fn put_element(&mut self, path_element: String, children: FieldSet) {
        match self.entries.entry(path_element.into_boxed_str()) {
            btree_map::Entry::Vacant(free) => {
                free.insert(Entry { member: true, children });
            }
            btree_map::Entry::Occupied(mut occupied) => occupied.get_mut().children = FieldSet::default(),
        }
    }

    /// Adds every path of `other`.
    pub(crate) fn union(&mut self, other: FieldSet) {
        if self.entries.is_empty() {
            self.entries = other.entries;
            return;
        }
        for (path_element, theirs) in other.entries {
            let ours = self.entries.entry(path_element).or_default();
            ours.member |= theirs.member;
            ours.children.union(theirs.children);
        }
    }

    /// Removes every path that is in `other`.
    pub(crate) fn subtract(&mut self, other: &FieldSet) {
        self.entries.retain(|path_element, ours| {
            if let Some(theirs) = other.find(path_element) {
                ours.member &= !theirs.member;
                ours.children.subtract(&theirs.children);
            }
            ours.member || !ours.children.is_empty()
        });
    }

    /// Removes every path that is in `other`, with all its descendants.
    pub(crate) fn subtract_subtrees(&mut self, other: &FieldSet) {
        if other.is_empty() {
            return;
        }
        self.entries.retain(|path_element, ours| {
            if let Some(theirs) = other.find(path_element) {
                if theirs.member {
                    return false;
                }
                ours.children.subtract_subtrees(&theirs.children);
            }
            ours.member || !ours.children.is_empty()
        });
    }

    /// Keeps only `paths` with their ancestors and descendants. A path consists of field names, and `*` for any element.
    pub(crate) fn retain_on(&mut self, paths: &[&[&str]]) {
        self.entries.retain(|path_element, entry| {
            let name = path_element.strip_prefix("f:");
            let further = paths.iter().filter_map(|path| path.split_first());
            let further: Vec<&[&str]> =
                further.filter(|(first, _)| **first == "*" || name == Some(**first)).map(|(_, rest)| rest).collect();
            if !further.iter().any(|rest| rest.is_empty()) {
                entry.member &= !further.is_empty();
                entry.children.retain_on(&further);
            }
            entry.member || !entry.children.is_empty()
        });
    }

    /// Keeps the paths that are in both.
    pub(crate) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut both = FieldSet::default();
        for (path_element, ours) in &self.entries {
            if let Some(theirs) = other.find(path_element) {
                let children = ours.children.intersection(&theirs.children);
                let member = ours.member && theirs.member;
                if member || !children.is_empty() {
                    both.entries.insert(path_element.clone(), Entry { member, children });
                }
            }
        }
        both
    }

    /// Every path in the set, formatted for messages, parents first.
    pub fn paths(&self) -> Vec<String> {
        self.element_paths().iter().map(|path_elements| path_elements.iter().map(|s| element::display(s)).collect()).collect()
    }

    /// Every path in the set as a list of elements. At each level, paths that end there come before deeper ones.
    pub(crate) fn element_paths(&self) -> Vec<Vec<&str>> {
        fn walk<'a>(set: &'a FieldSet, prefix: &mut Vec<&'a str>, out: &mut Vec<Vec<&'a str>>) {
            for (path_element, _) in set.entries.iter().filter(|(_, entry)| entry.member) {
                let mut path = prefix.clone();
                path.push(path_element);
                out.push(path);
            }
            for (path_element, entry) in &set.entries {
                prefix.push(path_element);
                walk(&entry.children, prefix, out);
                prefix.pop();
            }
        }
        let mut out = Vec::new();
        walk(self, &mut Vec::new(), &mut out);
        out
    }

    pub(super) fn find(&self, path_element: &str) -> Option<&Entry> {
        self.entries.get(path_element)
    }

    pub(super) fn entry(&mut self, path_element: &str) -> &mut Entry {
        self.entries.entry(path_element.into()).or_default()
    }

    /// Adds all ancestors of the paths in the set.
    pub(crate) fn mark_all_parents(&mut self) {
        self.mark_parents(&mut |_, children| {
            children.mark_all_parents();
            true
        });
    }

    /// Calls `visit` for each top-level element that has children, and adds the element to the set if it returns true.
    pub(crate) fn mark_parents(&mut self, visit: &mut dyn FnMut(&str, &mut FieldSet) -> bool) {
        for (path_element, entry) in &mut self.entries {
            if !entry.children.is_empty() && visit(path_element, &mut entry.children) {
                entry.member = true;
            }
        }
    }
}
