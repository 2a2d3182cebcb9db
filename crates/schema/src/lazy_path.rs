//! A field path for code that walks a whole object and rarely reports anything. Descending does not allocate, and the path is only
//! formatted on demand.

use std::fmt::Write;

use crate::node::SchemaNode;

/// The last segment of a path and a reference to its parent, which lives on the caller's stack.
#[derive(Clone, Copy)]
pub(crate) enum LazyPath<'a> {
    Root,
    /// A named field of a struct with this schema.
    Field(&'a LazyPath<'a>, &'a str, SchemaNode<'a>),
    /// A map entry.
    Key(&'a LazyPath<'a>, &'a str),
    /// A list item.
    Index(&'a LazyPath<'a>, usize),
}

impl<'a> LazyPath<'a> {
    /// Descends into `key` of an object with the schema `of`. Returns the new path and the child's schema, or `None` for an unknown field.
    pub fn enter(&'a self, of: SchemaNode<'a>, key: &'a str) -> Option<(Self, SchemaNode<'a>)> {
        match of.field(key) {
            Some(field) => Some((Self::Field(self, key, of), field)),
            None => Some((Self::Key(self, key), of.additional_properties()?)),
        }
    }

    /// All segments, starting at the root.
    pub fn segments(&self) -> impl Iterator<Item = Self> {
        let parent = |segment: &Self| match *segment {
            Self::Root => None,
            Self::Field(parent, ..) | Self::Key(parent, _) | Self::Index(parent, _) => Some(*parent),
        };
        std::iter::successors(Some(*self), parent).collect::<Vec<_>>().into_iter().rev()
    }

    /// Formats the path, such as `spec.containers[0].image`.
    pub fn path(&self) -> String {
        let mut path = String::new();
        for segment in self.segments() {
            // Writing to a `String` cannot fail.
            let _written = match segment {
                Self::Root => Ok(()),
                Self::Field(_, name, _) | Self::Key(_, name) if path.is_empty() => write!(path, "{name}"),
                Self::Field(_, name, _) | Self::Key(_, name) => write!(path, ".{name}"),
                Self::Index(_, index) => write!(path, "[{index}]"),
            };
        }
        path
    }
}
