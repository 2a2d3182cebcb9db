//! The evaluator. It charges each node what cel-go's cost tracker charges for it.

mod attribute;
mod fold;

use std::sync::Arc;

pub(super) use self::attribute::check_key;
use super::node::{Call, Element, Node, Target};
use super::{Activation, Evaluation, Program};
use crate::estimate::{LIST_COST, MAP_COST, OBJECT_COST};
use crate::standard::equality::comparison_cost;
use crate::{Error, MAX_VALUE_BYTES, Map, Object, Str, Value, meter};

/// How much memory the values of one evaluation may take together.
const MAX_ALLOCATED_BYTES: usize = 2 * MAX_VALUE_BYTES;
/// How deeply an expression may nest values, which are compared and dropped recursively.
const MAX_VALUE_DEPTH: usize = 100;
/// The stack that computing a lazy field takes beside its nodes, in levels.
const LAZY_FIELD_DEPTH: usize = 2;

type Outcome<'a> = Result<Value<'a>, Error>;

pub(super) struct Evaluator<'a, 'e> {
    activation: &'e Activation<'a>,
    /// The variables of comprehensions. An accumulator can hold an error that a later element overrules.
    slots: Vec<Outcome<'a>>,
    cost: u64,
    limit: u64,
    allocated_bytes: usize,
    /// The most levels that this program and those waiting for it have on the stack.
    depth: usize,
}

/// Separates the errors that end the evaluation from those that are passed on like values.
#[inline]
fn unless_aborted<T>(outcome: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match outcome {
        Err(error) if error.is_abort() => Err(error),
        other => Ok(other),
    }
}

pub(super) fn dispatch<'a>(target: &Target, args: &[Value<'a>]) -> Outcome<'a> {
    let overloads = match target {
        Target::Resolved(overload) => std::slice::from_ref(*overload),
        Target::Dispatched(overloads) => overloads,
    };
    match overloads.iter().find(|overload| overload.accepts(args)) {
        Some(overload) => (overload.run)(args),
        None => {
            let types: Vec<&str> = args.iter().map(Value::type_name).collect();
            Err(Error::new(format!("no such overload: {}({})", overloads[0].function, types.join(", "))))
        }
    }
}

impl<'a, 'e> Evaluator<'a, 'e> {
    pub fn new(program: &Program, activation: &'e Activation<'a>, limit: u64, outer_depth: usize) -> Self {
        let depth = outer_depth + program.depth + LAZY_FIELD_DEPTH;
        Evaluator { activation, slots: vec![Ok(Value::Null); program.slots], cost: 0, limit, allocated_bytes: 0, depth }
    }

    pub fn run(&mut self, root: &'a Node) -> Evaluation<'a> {
        let result = self.eval(root);
        // A function that ran out of steps may have returned a partial result.
        let result = meter::spend(0).and(result);
        // A call that was refused beforehand was never charged.
        let least = if result.as_ref().is_err_and(Error::is_cost_limit) { self.limit.saturating_add(1) } else { 0 };
        Evaluation { result, cost: self.cost.max(least) }
    }

    pub fn allocated_bytes(&self) -> usize {
        self.allocated_bytes
    }

    #[inline]
    fn charge(&mut self, cost: u64) -> Result<(), Error> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.limit { Err(Error::cost_limit()) } else { Ok(()) }
    }

    /// Charges for a node whether it succeeded or not.
    #[inline]
    fn charged<T>(&mut self, cost: u64, outcome: Result<T, Error>) -> Result<T, Error> {
        let outcome = unless_aborted(outcome)?;
        self.charge(cost).and(outcome)
    }

    /// Accounts for `bytes` of new memory in `value`.
    fn keep(&mut self, bytes: usize, value: Value<'a>) -> Outcome<'a> {
        self.allocated_bytes += bytes;
        if self.allocated_bytes + self.activation.lazy_bytes() > MAX_ALLOCATED_BYTES || value.depth() > MAX_VALUE_DEPTH {
            return Err(Error::memory_limit());
        }
        meter::scan(bytes).map(|()| value)
    }

    fn eval(&mut self, node: &'a Node) -> Outcome<'a> {
        match node {
            Node::Constant(Value::String(text)) => Ok(Value::String(Str::Borrowed(text))),
            Node::Constant(value) => Ok(value.clone()),
            Node::Attribute(attribute) => self.attribute(attribute),
            Node::Logical { decisive, terms } => self.logical(*decisive, terms),
            Node::Not(operand) => self.not(operand),
            Node::Equals { negated, operands } => self.equals(*negated, operands),
            Node::InSet { value, members } => self.in_set(value, members),
            Node::Fallback { unwrap, operands } => self.fallback(*unwrap, operands),
            Node::Call(call) => self.call(call),
            Node::List(items) => self.construct(LIST_COST, items.len(), |this| this.list(items)),
            Node::Map(entries) => self.construct(MAP_COST, 3 * entries.len(), |this| this.map(entries)),
            Node::Object { type_name, fields } => self.construct(OBJECT_COST, 2 * fields.len(), |this| this.object(type_name, fields)),
            Node::Fold(fold) => self.fold(fold),
            Node::Append { slot, item } => self.append(*slot, item),
            Node::Insert { slot, args } => self.insert(*slot, args),
        }
    }

    /// An operand with the decisive value overrules an error in another.
    fn logical(&mut self, decisive: bool, terms: &'a [Node]) -> Outcome<'a> {
        // Constant operands are free.
        meter::spend(1)?;
        let mut failure = None;
        for term in terms {
            match unless_aborted(self.eval(term))?.and_then(|value| value.as_bool()) {
                Ok(value) if value == decisive => return Ok(Value::Bool(decisive)),
                Ok(_) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(Value::Bool(!decisive)), Err)
    }

    fn not(&mut self, operand: &'a Node) -> Outcome<'a> {
        let outcome = self.eval(operand).and_then(|value| value.as_bool());
        self.charged(1, outcome).map(|value| Value::Bool(!value))
    }

    fn equals(&mut self, negated: bool, [left, right]: &'a [Node; 2]) -> Outcome<'a> {
        let left = unless_aborted(self.eval(left))?;
        let right = unless_aborted(self.eval(right))?;
        self.charge(match (left.as_ref().unwrap_or(&Value::Null), right.as_ref().unwrap_or(&Value::Null)) {
            (Value::Opaque(_), _) if !negated => 1,
            (left, right) => comparison_cost(left, right),
        })?;
        let equal = unless_aborted(left?.equals(&right?))?;
        // In cel-go, values that cannot be compared are unequal for `!=`.
        if negated { Ok(Value::Bool(!equal.unwrap_or(false))) } else { equal.map(Value::Bool) }
    }

    fn in_set(&mut self, value: &'a Node, members: &Map<'static>) -> Outcome<'a> {
        Ok(Value::Bool(members.get(&self.eval(value)?)?.is_some()))
    }

    fn fallback(&mut self, unwrap: bool, [first, second]: &'a [Node; 2]) -> Outcome<'a> {
        match self.eval(first)? {
            Value::Optional(None) => self.eval(second),
            Value::Optional(Some(inner)) if unwrap => Ok(Arc::unwrap_or_clone(inner)),
            other => Ok(other),
        }
    }

    fn call(&mut self, call: &'a Call) -> Outcome<'a> {
        let mut inline = [Value::Null, Value::Null];
        let mut spilled = Vec::new();
        let args = match inline.get_mut(..call.args.len()) {
            Some(args) => args,
            None => {
                spilled.resize(call.args.len(), Value::Null);
                spilled.as_mut_slice()
            }
        };
        // cel-go evaluates both arguments of a binary function. Other calls end at the first error, and are then free.
        let is_binary = args.len() == 2 && matches!(call.target, Target::Resolved(_));
        let mut failure = None;
        for (arg, node) in args.iter_mut().zip(&call.args) {
            if let Some(error) = failure.take_if(|_| !is_binary) {
                return Err(error);
            }
            match unless_aborted(self.eval(node))? {
                Ok(value) => *arg = value,
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        self.invoke(call, args, failure)
    }

    fn invoke(&mut self, call: &Call, args: &[Value<'a>], failure: Option<Error>) -> Outcome<'a> {
        for arg in args {
            if let Value::String(text) = arg {
                meter::scan(text.len())?;
            }
        }
        let outcome = failure.map_or_else(|| dispatch(&call.target, args), Err);
        let cost = call.cost.map_or(1, |cost| cost(args, outcome.as_ref().ok()));
        match self.charged(cost, outcome)? {
            scalar @ (Value::Bool(_) | Value::Int(_)) => Ok(scalar),
            // A library's value, such as a URL, may keep a copy of the text that it was parsed from.
            opaque @ (Value::Opaque(_) | Value::Optional(_)) => {
                self.keep(args.iter().filter_map(|arg| arg.as_str().ok()).map(str::len).sum(), opaque)
            }
            value => self.keep(value.unshared_bytes(), value),
        }
    }

    /// Builds a literal that holds `values` values.
    fn construct(&mut self, cost: u64, values: usize, build: impl FnOnce(&mut Self) -> Outcome<'a>) -> Outcome<'a> {
        meter::spend(values as u64)?;
        let outcome = build(self);
        let value = self.charged(cost, outcome)?;
        self.keep(values * size_of::<Value<'_>>(), value)
    }

    /// The value of an element of a literal, or `None` if it is left out. `key` is `None` in a list.
    fn element(&mut self, element: &'a Element, key: Option<&Value<'_>>) -> Result<Option<Value<'a>>, Error> {
        match (self.eval(&element.value)?, key) {
            (value, _) if !element.optional => Ok(Some(value)),
            (Value::Optional(inner), _) => Ok(inner.map(Arc::unwrap_or_clone)),
            (value, None) => Err(Error::new(format!("cannot initialize optional list element from non-optional value {value}"))),
            (value, Some(key)) => Err(Error::new(format!("cannot initialize optional entry '{key}' from non-optional value {value}"))),
        }
    }

    fn list(&mut self, items: &'a [Element]) -> Outcome<'a> {
        let mut values = Vec::with_capacity(items.len());
        for item in items {
            values.extend(self.element(item, None)?);
        }
        Ok(values.into())
    }

    fn map(&mut self, elements: &'a [(Node, Element)]) -> Outcome<'a> {
        let mut entries: Vec<(Value<'a>, Value<'a>)> = Vec::with_capacity(elements.len());
        for (key, element) in elements {
            let key = self.eval(key)?;
            match self.element(element, Some(&key))? {
                Some(value) => entries.push((key, value)),
                None => {
                    meter::spend(entries.len() as u64)?;
                    entries.retain(|(earlier, _)| !earlier.equals(&key).unwrap_or(false));
                }
            }
        }
        Ok(Value::map(entries))
    }

    fn object(&mut self, type_name: &'a str, elements: &'a [(Box<str>, Element)]) -> Outcome<'a> {
        let mut fields: Vec<(Str<'a>, Value<'a>)> = Vec::with_capacity(elements.len());
        for (name, element) in elements {
            let value = self.element(element, Some(&Value::from(&**name)))?;
            meter::spend(fields.len() as u64)?;
            fields.retain(|(earlier, _)| **earlier != **name);
            fields.extend(value.map(|value| (Str::Borrowed(name), value)));
        }
        Ok(Value::Object(Arc::new(Object::new(type_name, fields)?)))
    }
}
