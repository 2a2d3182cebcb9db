//! Comprehensions.

use super::{Evaluator, Outcome, unless_aborted};
use crate::estimate::LIST_COST;
use crate::program::node::{Fold, Node};
use crate::{Error, Map, Value, meter};

impl<'a> Evaluator<'a, '_> {
    pub(super) fn fold(&mut self, fold: &'a Fold) -> Outcome<'a> {
        let range = self.eval(&fold.range)?;
        self.slots[fold.slot] = unless_aborted(self.eval(&fold.init))?;
        self.iterate(fold, &range)?;
        let result = self.eval(&fold.result);
        // The slots must not keep values alive that are no longer counted.
        self.slots[fold.slot..=fold.slot + fold.variables].fill(Ok(Value::Null));
        result
    }

    fn iterate(&mut self, fold: &'a Fold, range: &Value<'a>) -> Result<(), Error> {
        match range {
            Value::List(list) => {
                for (index, item) in list.iter().enumerate() {
                    let (first, second) = if fold.variables == 1 { (item, None) } else { (Ok(Value::Int(index as i64)), Some(item)) };
                    if !self.step(fold, first, second)? {
                        break;
                    }
                }
            }
            Value::Map(map) => {
                for (key, value) in map.iter() {
                    if !self.step(fold, Ok(key), (fold.variables == 2).then_some(value))? {
                        break;
                    }
                }
            }
            _ => return Err(not_iterable(range, fold.variables)),
        }
        Ok(())
    }

    /// Runs the loop's body for one element. Returns false if the result was already decided.
    fn step(&mut self, fold: &'a Fold, first: Outcome<'a>, second: Option<Outcome<'a>>) -> Result<bool, Error> {
        meter::spend(1)?;
        if let Some(decided) = fold.stop_at {
            // The condition reads the accumulator and tests it, and `exists` also negates it.
            self.charge(2 + u64::from(decided))?;
            if matches!(self.slots[fold.slot], Ok(Value::Bool(value)) if value == decided) {
                return Ok(false);
            }
        }
        self.slots[fold.slot + 1] = first;
        if let Some(second) = second {
            self.slots[fold.slot + 2] = second;
        }
        let allocated_before = self.allocated_bytes;
        self.slots[fold.slot] = unless_aborted(self.eval(&fold.step))?;
        if !matches!(self.slots[fold.slot], Ok(Value::List(_) | Value::Map(_))) {
            self.allocated_bytes = allocated_before;
        }
        Ok(true)
    }

    /// Takes the accumulator out of its slot, so that it can be changed without a copy. The step's result replaces it.
    fn take_accumulator(&mut self, slot: usize) -> Outcome<'a> {
        std::mem::replace(&mut self.slots[slot], Ok(Value::Null))
    }

    /// `accumulator + [item]`.
    pub(super) fn append(&mut self, slot: usize, item: &'a Node) -> Outcome<'a> {
        self.charge(1)?;
        let value = self.eval(item);
        let value = unless_aborted(self.charged(if let Node::Constant(_) = item { 1 } else { LIST_COST + 1 }, value))?;
        let Value::List(mut list) = self.take_accumulator(slot)? else { return Err(Error::no_such_overload()) };
        list.push(value?)?;
        self.keep(size_of::<Value<'_>>(), Value::List(list))
    }

    pub(super) fn insert(&mut self, slot: usize, args: &'a [Node]) -> Outcome<'a> {
        self.charge(1)?;
        let [key @ .., value] = args else { return Err(Error::no_such_overload()) };
        let key = match key.first() {
            // Like any call with three arguments, this ends at the first error.
            Some(key) => Some(self.slots[slot].clone().and_then(|_| self.eval(key))?),
            None => None,
        };
        let value = self.eval(value);
        let value = unless_aborted(self.charged(1, value))?;
        let Value::Map(mut map) = self.take_accumulator(slot)? else { return Err(Error::no_such_overload()) };
        let size_before = map.len();
        match (key, value?) {
            (Some(key), value) => insert_new(&mut map, key, value)?,
            (None, Value::Map(entries)) => entries.iter().try_for_each(|(key, value)| insert_new(&mut map, key, value?))?,
            (None, other) => return Err(Error::new(format!("no such overload: cel.@mapInsert(map, {})", other.type_name()))),
        }
        self.keep((map.len() - size_before) * 3 * size_of::<Value<'_>>(), Value::Map(map))
    }
}

fn insert_new<'a>(map: &mut Map<'a>, key: Value<'a>, value: Value<'a>) -> Result<(), Error> {
    if map.get(&key)?.is_some() {
        return Err(Error::new(format!("insert failed: key {key} already exists")));
    }
    map.insert(key, value);
    Ok(())
}

#[cold]
fn not_iterable(range: &Value<'_>, variables: usize) -> Error {
    let name = range.go_type();
    Error::new(if variables == 2 {
        format!("unsupported comprehension range type: {name}")
    } else {
        format!("got '{name}', expected iterable type")
    })
}
