//! The way from an object to a value in it, for those who walk all of it and seldom have anything to say: a step costs nothing, and a path
//! becomes text only when it is asked for.

use std::fmt::Write;

use crate::node::Node;

/// The last step, and the way before it. Those steps lie on the stack of whoever walks.
#[derive(Clone, Copy)]
pub(crate) enum Trail<'a> {
    Root,
    /// Into a field that a structure of this type has.
    Field(&'a Trail<'a>, &'a str, Node<'a>),
    /// Into an entry of a map.
    Key(&'a Trail<'a>, &'a str),
    /// Into an item of a list.
    Index(&'a Trail<'a>, usize),
}

impl<'a> Trail<'a> {
    /// One step into an object of the type `of`, and the type of what is there. `None`: it has no such field.
    pub fn enter(&'a self, of: Node<'a>, key: &'a str) -> Option<(Self, Node<'a>)> {
        match of.field(key) {
            Some(field) => Some((Self::Field(self, key, of), field)),
            None => Some((Self::Key(self, key), of.additional()?)),
        }
    }

    /// All steps, from the root on.
    pub fn steps(&self) -> impl Iterator<Item = Self> {
        let before = |step: &Self| match *step {
            Self::Root => None,
            Self::Field(before, ..) | Self::Key(before, _) | Self::Index(before, _) => Some(*before),
        };
        std::iter::successors(Some(*self), before).collect::<Vec<_>>().into_iter().rev()
    }

    /// Such as `spec.containers[0].image`.
    pub fn path(&self) -> String {
        let mut path = String::new();
        for step in self.steps() {
            // A text takes whatever it is given.
            let _written = match step {
                Self::Root => Ok(()),
                Self::Field(_, name, _) | Self::Key(_, name) if path.is_empty() => write!(path, "{name}"),
                Self::Field(_, name, _) | Self::Key(_, name) => write!(path, ".{name}"),
                Self::Index(_, index) => write!(path, "[{index}]"),
            };
        }
        path
    }
}
