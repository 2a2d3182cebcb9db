//! From a checked expression to a program. Folded constants cost nothing, so exactly those that cel-go folds are folded here.

use cel::common::ast::operators as op;

use super::Program;
use super::eval::{check_key, dispatch};
use super::node::{Attribute, Call, Element, Fold, Key, Node, Qualifier, Root, Target};
use crate::ast::{self, ACCUMULATOR, Comprehension, Entry, Expr, ExprKind, MAP_INSERT};
use crate::env::overloads_of;
use crate::{Type, Value};

const CONVERSIONS: [&str; 10] = ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

pub(super) fn plan(expr: &Expr) -> Result<Program, String> {
    let mut planner = Planner::default();
    let root = planner.node(expr)?;
    let depth = expr.descendants().map(|(depth, _)| depth).max().unwrap_or(1);
    Ok(Program { root, result_type: expr.ty.clone(), variables: planner.variables, slots: planner.slots, depth })
}

#[derive(Default)]
struct Planner<'e> {
    /// The variables of the enclosing comprehensions, by slot.
    locals: Vec<&'e str>,
    slots: usize,
    variables: Vec<String>,
}

fn attribute(root: Root) -> Box<Attribute> {
    Box::new(Attribute { root, qualifiers: Vec::new(), test: false })
}

fn qualify(operand: Node, key: Key, optional: bool, test: bool) -> Node {
    let mut attribute = match operand {
        Node::Attribute(attribute) if !attribute.test => attribute,
        other => attribute(Root::Computed(other)),
    };
    attribute.qualifiers.push(Qualifier { key, optional });
    attribute.test = test;
    Node::Attribute(attribute)
}

fn constant(node: &Node) -> Option<&Value<'static>> {
    if let Node::Constant(value) = node { Some(value) } else { None }
}

fn constant_element(element: &Element) -> Option<Value<'static>> {
    constant(&element.value).filter(|_| !element.optional).cloned()
}

fn exactly<const N: usize>(args: Vec<Node>) -> Result<[Node; N], String> {
    args.try_into().map_err(|_| "an operator has the wrong number of operands".to_owned())
}

impl<'e> Planner<'e> {
    fn node(&mut self, expr: &'e Expr) -> Result<Node, String> {
        match &expr.kind {
            ExprKind::Literal(value) => Ok(Node::Constant(value.clone())),
            ExprKind::TypeName(name) => Ok(Node::Constant(Value::Type(name.clone().into()))),
            ExprKind::Ident(name) => Ok(self.ident(name)),
            ExprKind::Select { operand, field, test } => Ok(qualify(self.node(operand)?, Key::Field(field.as_str().into()), false, *test)),
            ExprKind::Call(call) => self.call(call),
            ExprKind::List(items) => self.list(items),
            ExprKind::Map(entries) => self.map(entries),
            ExprKind::Struct { type_name, fields } => self.object(type_name, fields),
            ExprKind::Comprehension(fold) => self.fold(fold),
        }
    }

    fn slot(&self, name: &str) -> Option<usize> {
        self.locals.iter().rposition(|local| *local == name)
    }

    fn ident(&mut self, name: &str) -> Node {
        let slot = self.slot(name);
        if slot.is_none() && !self.variables.iter().any(|used| used == name) {
            self.variables.push(name.to_owned());
        }
        Node::Attribute(attribute(slot.map_or_else(|| Root::Variable(name.into()), Root::Slot)))
    }

    fn element(&mut self, entry: &'e Entry) -> Result<Element, String> {
        Ok(Element { value: self.node(&entry.value)?, optional: entry.optional })
    }

    fn list(&mut self, items: &'e [Entry]) -> Result<Node, String> {
        let mut elements = Vec::with_capacity(items.len());
        for item in items {
            elements.push(self.element(item)?);
        }
        Ok(elements.iter().map(constant_element).collect::<Option<Value<'_>>>().map_or(Node::List(elements), Node::Constant))
    }

    fn map(&mut self, entries: &'e [(Expr, Entry)]) -> Result<Node, String> {
        let mut elements = Vec::with_capacity(entries.len());
        for (key, entry) in entries {
            elements.push((self.node(key)?, self.element(entry)?));
        }
        let constants: Option<Vec<_>> =
            elements.iter().map(|(key, value)| Some((constant(key)?.clone(), constant_element(value)?))).collect();
        Ok(constants.map_or(Node::Map(elements), |entries| Node::Constant(Value::map(entries))))
    }

    fn object(&mut self, type_name: &str, fields: &'e [ast::Field]) -> Result<Node, String> {
        let mut elements = Vec::with_capacity(fields.len());
        for field in fields {
            elements.push((field.name.as_str().into(), self.element(&field.entry)?));
        }
        Ok(Node::Object { type_name: type_name.into(), fields: elements })
    }

    fn fold(&mut self, fold: &'e Comprehension) -> Result<Node, String> {
        let (range, mut init, slot) = (self.node(&fold.range)?, self.node(&fold.init)?, self.locals.len());
        // cel-go computes a bound value only if it is read.
        if fold.variables.is_empty() && !fold.result.descendants().any(|(_, expr)| expr.is_ident(&fold.accumulator)) {
            init = Node::Constant(Value::Null);
        }
        self.locals.push(&fold.accumulator);
        self.locals.extend(fold.variables.iter().map(String::as_str));
        self.slots = self.slots.max(self.locals.len());
        let step = self.node(&fold.step)?;
        self.locals.truncate(slot + 1);
        let result = self.node(&fold.result)?;
        self.locals.truncate(slot);
        let stop_at = if let Node::Logical { decisive, .. } = step { Some(decisive) } else { None };
        Ok(Node::Fold(Box::new(Fold { range, slot, variables: fold.variables.len(), init, stop_at, step, result })))
    }

    fn call(&mut self, call: &'e ast::Call) -> Result<Node, String> {
        let accumulator = call.args.first().filter(|first| first.is_ident(ACCUMULATOR)).and_then(|_| self.slot(ACCUMULATOR));
        if let (Some(slot), op::ADD, [_, Expr { kind: ExprKind::List(items), .. }]) =
            (accumulator, call.function.as_str(), call.args.as_slice())
        {
            return Ok(Node::Append { slot, item: Box::new(self.node(&items[0].value)?) });
        }
        let mut args = Vec::with_capacity(call.args.len());
        for arg in &call.args {
            args.push(self.node(arg)?);
        }
        match accumulator {
            Some(slot) if call.function == MAP_INSERT => Ok(Node::Insert { slot, args: args.split_off(1) }),
            _ => operator(call, args),
        }
    }
}

fn operator(call: &ast::Call, args: Vec<Node>) -> Result<Node, String> {
    Ok(match call.function.as_str() {
        function @ (op::LOGICAL_AND | op::LOGICAL_OR) => Node::Logical { decisive: function == op::LOGICAL_OR, terms: args },
        op::LOGICAL_NOT => {
            let [operand] = exactly(args)?;
            Node::Not(Box::new(operand))
        }
        function @ (op::EQUALS | op::NOT_EQUALS) => {
            Node::Equals { negated: function == op::NOT_EQUALS, operands: Box::new(exactly(args)?) }
        }
        function @ ("or" | "orValue") => Node::Fallback { unwrap: function == "orValue", operands: Box::new(exactly(args)?) },
        op::CONDITIONAL => Node::Attribute(attribute(Root::Conditional(exactly(args)?))),
        function @ (op::INDEX | op::OPT_INDEX | op::OPT_SELECT) => {
            let [operand, index] = exactly(args)?;
            constant(&index).map(check_key).transpose().map_err(|error| error.to_string())?;
            let key = if let Node::Constant(Value::String(name)) = &index { Key::Field((**name).into()) } else { Key::Computed(index) };
            qualify(operand, key, function != op::INDEX, false)
        }
        op::IN => membership(call, args)?,
        _ => function(call, args)?,
    })
}

fn membership(call: &ast::Call, mut args: Vec<Node>) -> Result<Node, String> {
    let is_scalar =
        |item: &Value<'_>| matches!(item, Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::String(_));
    let in_list = matches!(call.overloads.as_slice(), [only] if matches!(only.params[1], Type::List(_)));
    let items = constant(&args[1]).filter(|_| in_list).and_then(|list| list.as_list().ok()?.to_vec().ok());
    let Some(items) = items.filter(|items| items.iter().all(is_scalar)) else { return function(call, args) };
    if items.is_empty() {
        return Ok(Node::Constant(Value::Bool(false)));
    }
    let mut members = crate::Map::default();
    for item in items {
        members.insert(item, Value::Null);
    }
    Ok(Node::InSet { value: Box::new(args.swap_remove(0)), members })
}

fn function(call: &ast::Call, args: Vec<Node>) -> Result<Node, String> {
    let first = *call.overloads.first().ok_or_else(|| format!("no such overload: {}", call.function))?;
    let is_resolved = call.overloads.len() == 1;
    let constants: Vec<_> = args.iter().map(constant).collect();
    first.check_constants.map_or(Ok(()), |check| check(&constants))?;
    let target = if is_resolved || !first.is_guarded { Target::Resolved(first) } else { Target::Dispatched(overloads_of(first.function)) };
    if let [Some(value)] = constants.as_slice()
        && CONVERSIONS.contains(&first.function)
    {
        return dispatch(&target, std::slice::from_ref(*value)).map(Node::Constant).map_err(|error| error.to_string());
    }
    let cost = first.cost_if_resolved.filter(|_| is_resolved).or(first.cost);
    Ok(Node::Call(Box::new(Call { args, target, cost })))
}
