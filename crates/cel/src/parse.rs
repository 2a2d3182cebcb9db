//! From source text to a syntax tree. The `cel` crate parses it, with the grammar and the error messages of cel-go.

mod errors;
mod macros;

use cel::common::ast::{self as parsed, EntryExpr, IdedEntryExpr, IdedExpr, LiteralValue, SourceInfo};

use self::errors::{syntax_error, too_deep};
use self::macros::Macros;
use crate::ast::{Call, Entry, Expr, ExprKind, Field};
use crate::{CompileError, Issue, Value};

const MAX_SOURCE_CHARACTERS: usize = 100_000;
/// How deep the tree may be, with its macros expanded. It bounds the stack of every later pass.
pub(crate) const MAX_DEPTH: usize = 250;
/// The parser takes up to 16 KiB of stack for each level of brackets. An expression that could have more levels gets a thread of its own.
const MAX_INLINE_NESTING: usize = 24;
const PARSER_STACK_BYTES: usize = 32 << 20;

/// With `bindings`, `cel.bind` is a macro.
pub(crate) fn parse(source: &str, bindings: bool) -> Result<Expr, CompileError> {
    let size = source.chars().count();
    if size > MAX_SOURCE_CHARACTERS {
        return Err(CompileError::unlocated(&format!(
            "expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARACTERS}"
        )));
    }
    if source.matches(['(', '[', '{', '?']).count() <= MAX_INLINE_NESTING {
        return parse_here(source, bindings);
    }
    std::thread::scope(|scope| {
        let parser = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn_scoped(scope, || parse_here(source, bindings));
        let parser = parser.map_err(|error| CompileError::unlocated(&format!("failed to start the parser's thread: {error}")))?;
        parser.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn parse_here(source: &str, bindings: bool) -> Result<Expr, CompileError> {
    // The default environment has no macros. Ours are expanded below, so that their shape gives cel-go's costs.
    let parser = cel::Env::default().parser().enable_optional_syntax(true).max_recursion_depth(MAX_DEPTH as u16);
    let (tree, positions) = parser.parse_with_source_info(source).map_err(|errors| syntax_error(source, &errors))?;
    let mut converter = Converter { source, positions, macros: Macros::new(bindings), issues: Vec::new(), too_deep: false };
    let expr = converter.convert(tree, 1);
    if converter.too_deep || expr.descendants().any(|(depth, _)| depth > MAX_DEPTH) {
        return Err(too_deep());
    }
    if converter.issues.is_empty() { Ok(expr) } else { Err(CompileError::from_issues(source, converter.issues)) }
}

struct Converter<'s> {
    source: &'s str,
    positions: SourceInfo,
    macros: Macros,
    issues: Vec<Issue>,
    too_deep: bool,
}

impl Converter<'_> {
    fn offset(&self, id: u64) -> usize {
        self.positions.offset_for(id).map_or(0, |(start, _)| start as usize)
    }

    fn convert(&mut self, IdedExpr { id, expr }: IdedExpr, depth: usize) -> Expr {
        let offset = self.offset(id);
        self.too_deep |= depth > MAX_DEPTH;
        let kind = match expr {
            _ if self.too_deep => ExprKind::Literal(Value::Null),
            parsed::Expr::Literal(literal) => return self.literal(literal, offset),
            parsed::Expr::Call(call) => return self.call(call, offset, depth),
            parsed::Expr::Ident(name) => ExprKind::Ident(name),
            parsed::Expr::Select(select) => {
                ExprKind::Select { operand: Box::new(self.convert(*select.operand, depth + 1)), field: select.field, test: false }
            }
            parsed::Expr::List(list) => self.list(list, depth),
            parsed::Expr::Map(map) => self.entries(None, map.entries, depth),
            parsed::Expr::Struct(object) => self.entries(Some(object.type_name), object.entries, depth),
            parsed::Expr::Unspecified | parsed::Expr::Comprehension(_) => {
                self.issues.push(Issue::new(offset, "Syntax error: incomplete expression"));
                ExprKind::Literal(Value::Null)
            }
        };
        Expr::new(offset, kind)
    }

    fn literal(&self, literal: LiteralValue, offset: usize) -> Expr {
        let value = match literal {
            LiteralValue::Null => Value::Null,
            LiteralValue::Boolean(value) => Value::Bool(*value),
            LiteralValue::Int(number) => Value::Int(*number),
            LiteralValue::UInt(number) => Value::Uint(*number),
            LiteralValue::Double(number) => Value::Double(*number),
            LiteralValue::String(text) => text.into_inner().into(),
            LiteralValue::Bytes(bytes) => Value::Bytes(bytes.into_inner().into()),
        };
        // The parser gives the position of a negative number's digits, and cel-go that of its sign.
        let negative = matches!(value, Value::Int(..0)) || matches!(value, Value::Double(number) if number.is_sign_negative());
        let sign = if negative { self.source.get(..offset).and_then(|before| before.rfind('-')) } else { None };
        Expr::new(sign.unwrap_or(offset), ExprKind::Literal(value))
    }

    fn call(&mut self, call: parsed::CallExpr, offset: usize, depth: usize) -> Expr {
        let member = call.target.is_some();
        let mut args = Vec::with_capacity(call.args.len() + 1);
        for arg in call.target.map(|target| *target).into_iter().chain(call.args) {
            args.push(self.convert(arg, depth + 1));
        }
        let call = Call { function: call.func_name, member, args, overloads: Vec::new() };
        self.macros.expand(call, offset).unwrap_or_else(|issue| {
            self.issues.push(issue);
            Expr::new(offset, ExprKind::Literal(Value::Null))
        })
    }

    fn list(&mut self, list: parsed::ListExpr, depth: usize) -> ExprKind {
        let mut items = Vec::with_capacity(list.elements.len());
        for item in list.elements {
            items.push(Entry { optional: list.optional_indices.binary_search(&items.len()).is_ok(), value: self.convert(item, depth + 1) });
        }
        ExprKind::List(items)
    }

    /// A struct literal if it has a type name, and otherwise a map literal.
    fn entries(&mut self, type_name: Option<String>, entries: Vec<IdedEntryExpr>, depth: usize) -> ExprKind {
        let (mut pairs, mut fields) = (Vec::new(), Vec::new());
        for IdedEntryExpr { id, expr } in entries {
            match expr {
                EntryExpr::MapEntry(pair) => {
                    pairs.push((
                        self.convert(pair.key, depth + 1),
                        Entry { value: self.convert(pair.value, depth + 1), optional: pair.optional },
                    ));
                }
                EntryExpr::StructField(field) => {
                    let entry = Entry { value: self.convert(field.value, depth + 1), optional: field.optional };
                    fields.push(Field { name: field.field, offset: self.offset(id), entry });
                }
            }
        }
        type_name.map_or(ExprKind::Map(pairs), |type_name| ExprKind::Struct { type_name, fields })
    }
}
