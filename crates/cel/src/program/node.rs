//! The nodes of a program.

use crate::overload::CostFn;
use crate::{Map, Overload, Value};

pub(super) enum Node {
    Constant(Value<'static>),
    /// A variable or a conditional, or a chain of selections and indexes. Most of these cost 1 more on their own than as part of another.
    Attribute(Box<Attribute>),
    /// `||` if `decisive` is true, and `&&` if it is false.
    Logical {
        decisive: bool,
        terms: Vec<Node>,
    },
    Not(Box<Node>),
    Equals {
        negated: bool,
        operands: Box<[Node; 2]>,
    },
    /// `in` with a constant list of scalars, which are the keys of `members`.
    InSet {
        value: Box<Node>,
        members: Map<'static>,
    },
    /// `orValue` if `unwrap` is true, and `or` otherwise.
    Fallback {
        unwrap: bool,
        operands: Box<[Node; 2]>,
    },
    Call(Box<Call>),
    List(Vec<Element>),
    Map(Vec<(Node, Element)>),
    Object {
        type_name: Box<str>,
        fields: Vec<(Box<str>, Element)>,
    },
    Fold(Box<Fold>),
    /// The step that adds an item to the list in a slot, in place.
    Append {
        slot: usize,
        item: Box<Node>,
    },
    /// The step that adds a key and a value, or all entries of a map, to the map in a slot, in place.
    Insert {
        slot: usize,
        args: Vec<Node>,
    },
}

pub(super) struct Attribute {
    pub root: Root,
    pub qualifiers: Vec<Qualifier>,
    /// `has(…)`: the last qualifier is only tested.
    pub test: bool,
}

pub(super) enum Root {
    Variable(Box<str>),
    Slot(usize),
    /// The condition and the two branches.
    Conditional([Node; 3]),
    Computed(Node),
}

pub(super) struct Qualifier {
    pub key: Key,
    /// `.?` or `[?`: from here on, what is missing gives an empty optional.
    pub optional: bool,
}

pub(super) enum Key {
    Field(Box<str>),
    Computed(Node),
}

pub(super) struct Call {
    pub args: Vec<Node>,
    pub target: Target,
    pub cost: Option<CostFn>,
}

pub(super) enum Target {
    Resolved(&'static Overload),
    /// The first of these that accepts the arguments.
    Dispatched(&'static [Overload]),
}

pub(super) struct Element {
    pub value: Node,
    pub optional: bool,
}

pub(super) struct Fold {
    pub range: Node,
    /// The slot of the accumulator. Those of the variables follow it.
    pub slot: usize,
    pub variables: usize,
    pub init: Node,
    /// For `all` and `exists`: the value of the accumulator that ends the loop.
    pub stop_at: Option<bool>,
    pub step: Node,
    pub result: Node,
}
