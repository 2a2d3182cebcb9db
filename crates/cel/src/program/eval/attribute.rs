//! Variables, conditionals, field selections and indexes.

use std::sync::Arc;

use super::{Evaluator, Outcome};
use crate::program::node::{Attribute, Key, Node, Root};
use crate::{Error, Value, meter};

type Lookup<'a> = Result<Option<Value<'a>>, Error>;

/// Fails unless the value can be an index or a key.
pub(in crate::program) fn check_key(key: &Value<'_>) -> Result<(), Error> {
    match key {
        Value::String(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Bool(_) => Ok(()),
        _ => Err(Error::new(format!("invalid qualifier type: {}", key.go_type()))),
    }
}

impl<'a> Evaluator<'a, '_> {
    pub(super) fn attribute(&mut self, attribute: &'a Attribute) -> Outcome<'a> {
        let outcome = self.resolve(attribute);
        let is_conditional = matches!(attribute.root, Root::Conditional(_));
        if is_conditional && attribute.test {
            // cel-go refunds a presence test 1 that it never charged for the conditional.
            self.cost = self.cost.saturating_sub(1);
        }
        self.charged(u64::from(!is_conditional && !attribute.test), outcome)
    }

    /// Evaluates a branch or an index, where an attribute has no cost of its own.
    fn part(&mut self, node: &'a Node) -> Outcome<'a> {
        if let Node::Attribute(attribute) = node { self.resolve(attribute) } else { self.eval(node) }
    }

    fn resolve(&mut self, attribute: &'a Attribute) -> Outcome<'a> {
        let root = match &attribute.root {
            Root::Variable(name) => self.activation.variable(name),
            Root::Slot(slot) => self.slots[*slot].clone(),
            Root::Conditional(nodes) => self.conditional(nodes),
            Root::Computed(node) => self.eval(node),
        };
        if attribute.qualifiers.is_empty() { root } else { self.qualify(root?, attribute) }
    }

    fn conditional(&mut self, [condition, then, otherwise]: &'a [Node; 3]) -> Outcome<'a> {
        meter::spend(1)?;
        let branch = if self.eval(condition)?.as_bool()? { then } else { otherwise };
        self.part(branch)
    }

    fn qualify(&mut self, root: Value<'a>, attribute: &'a Attribute) -> Outcome<'a> {
        let absent = || Ok(if attribute.test { Value::Bool(false) } else { Value::Optional(None) });
        let (mut value, mut optional) = match root {
            Value::Optional(None) => return absent(),
            Value::Optional(Some(inner)) => (Arc::unwrap_or_clone(inner), true),
            other => (other, false),
        };
        for (position, qualifier) in attribute.qualifiers.iter().enumerate() {
            optional |= qualifier.optional;
            let may_be_absent = optional || (attribute.test && position + 1 == attribute.qualifiers.len());
            let found = match &qualifier.key {
                Key::Field(name) => self.lookup(&value, &Value::from(&**name), may_be_absent),
                Key::Computed(node) => {
                    self.part(node).and_then(|key| check_key(&key).and_then(|()| self.lookup(&value, &key, may_be_absent)))
                }
            };
            // In an optional chain, only what is present is charged for.
            let cost = u64::from(!optional || matches!(found, Ok(Some(_))));
            let Some(next) = self.charged(cost, found)? else { return absent() };
            value = next;
        }
        match value {
            _ if attribute.test => Ok(Value::Bool(true)),
            value if optional => self.keep(0, Value::some(value)),
            value => Ok(value),
        }
    }

    fn lookup(&self, container: &Value<'a>, key: &Value<'_>, may_be_absent: bool) -> Lookup<'a> {
        let found = match (container, key) {
            (Value::Map(map), _) => map.get(key)?.or_else(|| map.fallback()),
            (Value::List(list), _) => {
                usize::try_from(list_index(key)?).ok().filter(|index| *index < list.len()).map(|index| list.get(index)).transpose()?
            }
            (Value::Lazy, _) => self.activation.lazy_field(key.as_str()?, self.limit, self.depth)?,
            (Value::Object(object), Value::String(name)) => {
                object.field(name).cloned().or_else(|| (!may_be_absent).then(|| object.default_field(name)))
            }
            _ => None,
        };
        if found.is_some() || may_be_absent { Ok(found) } else { Err(missing(container, key)) }
    }
}

#[cold]
fn missing(container: &Value<'_>, key: &Value<'_>) -> Error {
    Error::new(if let Value::List(_) = container { format!("index out of bounds: {key}") } else { format!("no such key: {key}") })
}

fn list_index(key: &Value<'_>) -> Result<i64, Error> {
    let index = match key {
        Value::Int(index) => Some(*index),
        Value::Uint(index) => i64::try_from(*index).ok(),
        Value::Double(index) => (index.fract() == 0.0 && index.abs() < i64::MAX as f64).then_some(*index as i64),
        _ => return Err(Error::new(format!("unsupported index type '{}' in list", key.type_name()))),
    };
    index.ok_or_else(|| Error::new(format!("unsupported index value {key} in list")))
}
