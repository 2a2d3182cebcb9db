//! `"…".format([…])` as in version 2 of cel-go's string functions, and the check of its literal arguments at compile time.

use std::fmt::Write;

use super::cost::{append, check_bytes, parses_argument};
use super::strings::escape_letter;
use crate::ast::{Expr, ExprKind};
use crate::{Error, Issue, Overload, Type, Value, meter};

const DEFAULT_PRECISION: usize = 6;
/// Upstream keeps the precision in a byte, and gives arbitrary results beyond it.
const MAX_PRECISION: usize = 255;
/// The steps that formatting one value takes.
const VALUE_STEPS: u64 = 20;

pub(super) fn overloads() -> Vec<Overload> {
    vec![parses_argument(Overload::member("format", [Type::String, Type::list(Type::Dyn)], Type::String, format).validate(validate))]
}

/// A `%` directive.
#[derive(Clone, Copy)]
struct Clause {
    verb: char,
    precision: usize,
}

impl Clause {
    /// Parses what follows a `%`, and returns the rest of the template.
    fn parse(text: &str) -> Result<(Self, &str), String> {
        let (mut precision, mut rest) = (DEFAULT_PRECISION, text);
        if let Some(tail) = text.strip_prefix('.') {
            let failure = |problem: &str| format!("error while parsing precision: {problem}");
            let digits;
            (digits, rest) = tail
                .split_at(tail.find(|c: char| !c.is_ascii_digit()).ok_or_else(|| failure("could not find end of precision specifier"))?);
            precision = digits.parse().map_err(|_| {
                let reason = if digits.is_empty() { "invalid syntax" } else { "value out of range" };
                failure(&format!("error while converting precision to integer: strconv.Atoi: parsing {digits:?}: {reason}"))
            })?;
        }
        let mut rest = rest.chars();
        match rest.next().unwrap_or_default() {
            verb @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o') => {
                Ok((Self { verb, precision: precision.min(MAX_PRECISION) }, rest.as_str()))
            }
            other => Err(format!("unrecognized formatting clause \"{other}\"")),
        }
    }

    /// Whether a value of this type can be formatted. For `%f` and `%e`, a string can name an infinity or NaN.
    fn accepts(self, ty: &Type) -> bool {
        match ty {
            Type::Dyn => true,
            Type::Int | Type::Uint => !"fe".contains(self.verb),
            Type::Double => "sfe".contains(self.verb),
            Type::Bool => "sb".contains(self.verb),
            Type::String => "sfexX".contains(self.verb),
            Type::Bytes => "sxX".contains(self.verb),
            Type::List(_) | Type::Map(..) | Type::Timestamp | Type::Duration | Type::Type(_) | Type::Null => self.verb == 's',
            _ => false,
        }
    }

    fn refusal(self, type_name: &str) -> String {
        let rule = match self.verb {
            'd' => "decimal clause can only be used on integers",
            'f' => "fixed-point clause can only be used on doubles",
            'e' => "scientific clause can only be used on doubles",
            'b' => "only integers and bools can be formatted as binary",
            'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
            'o' => "octal clause can only be used on integers",
            _ => "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps",
        };
        format!("error during formatting: {rule}, was given {type_name}")
    }
}

enum Piece<'t> {
    Text(&'t str),
    /// A clause and the index of its argument.
    Clause(Clause, usize),
}

/// The pieces of a template with `count` arguments. The caller stops at the first error.
fn pieces(template: &str, count: usize) -> impl Iterator<Item = Result<Piece<'_>, String>> {
    let (mut rest, mut used) = (template, 0);
    std::iter::from_fn(move || {
        let Some(directive) = rest.strip_prefix('%') else {
            let text;
            (text, rest) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
            return (!text.is_empty()).then_some(Ok(Piece::Text(text)));
        };
        Some(match directive.strip_prefix('%') {
            Some(after) => {
                rest = after;
                Ok(Piece::Text("%"))
            }
            None if directive.is_empty() => Err("unexpected end of string".to_owned()),
            None if used == count => Err(format!("index {used} out of range")),
            None => Clause::parse(directive).map_err(|problem| format!("could not parse formatting clause: {problem}")).map(
                |(clause, after)| {
                    (rest, used) = (after, used + 1);
                    Piece::Clause(clause, used - 1)
                },
            ),
        })
    })
}

/// Checks a literal template against a literal list.
fn validate(expr: &Expr) -> Option<Issue> {
    let ExprKind::Call(call) = &expr.kind else { return None };
    let (ExprKind::Literal(Value::String(template)), ExprKind::List(items)) = (&call.args.first()?.kind, &call.args.get(1)?.kind) else {
        return None;
    };
    let mut used = 0;
    for piece in pieces(template, items.len()) {
        match piece {
            Err(message) => return Some(Issue { offset: expr.offset, message }),
            Ok(Piece::Text(_)) => {}
            Ok(Piece::Clause(clause, index)) => {
                used += 1;
                if let Some(refused) = first_refused(clause, &items[index].value) {
                    let name = refused.ty.name();
                    return Some(Issue { offset: refused.offset, message: clause.refusal(name.split('(').next().unwrap_or_default()) });
                }
            }
        }
    }
    let message = format!("too many arguments supplied to string.format (expected {used}, got {})", items.len());
    (used < items.len()).then_some(Issue { offset: expr.offset, message })
}

fn first_refused(clause: Clause, expr: &Expr) -> Option<&Expr> {
    match &expr.kind {
        _ if !clause.accepts(&expr.ty) => Some(expr),
        ExprKind::List(items) => items.iter().find_map(|item| first_refused(clause, &item.value)),
        ExprKind::Map(entries) => entries.iter().flat_map(|(key, entry)| [key, &entry.value]).find_map(|part| first_refused(clause, part)),
        _ => None,
    }
}

fn format<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (template, values) = (args[0].as_str()?, args[1].as_list()?);
    let mut output = Output::default();
    for piece in pieces(template, values.len()) {
        match piece.map_err(Error::new)? {
            Piece::Text(text) => output.push(text)?,
            Piece::Clause(clause, index) => output.clause(clause, &values.get(index)?)?,
        }
    }
    Ok(output.0.into())
}

/// Text that refuses to grow beyond the size limit.
#[derive(Default)]
struct Output(String);

impl Output {
    fn push(&mut self, text: &str) -> Result<(), Error> {
        append(&mut self.0, text)
    }

    fn clause(&mut self, clause: Clause, value: &Value<'_>) -> Result<(), Error> {
        meter::spend(VALUE_STEPS)?;
        let refusal = || Error::new(clause.refusal(value.type_name()));
        let text = match (clause.verb, value) {
            ('s', Value::List(_) | Value::Map(_) | Value::Null) => return self.literal(value),
            ('s', Value::Type(name)) => return self.push(name),
            ('s', Value::Optional(_) | Value::Opaque(_) | Value::Object(_)) => return Err(refusal()),
            ('s', _) => return self.push(&value.to_cel_string()?),
            ('f' | 'e', Value::Double(number)) => localized(clause, *number),
            ('f' | 'e', Value::String(name)) if ["NaN", "Infinity", "-Infinity"].contains(&&**name) => {
                localized(clause, name.parse().map_err(|_| refusal())?)
            }
            ('d' | 'b' | 'o' | 'x' | 'X', Value::Int(number)) => integer(clause, *number < 0, number.unsigned_abs()),
            ('d' | 'b' | 'o' | 'x' | 'X', Value::Uint(number)) => integer(clause, false, *number),
            ('b', Value::Bool(flag)) => u8::from(*flag).to_string(),
            ('x' | 'X', Value::String(text)) => hexadecimal(clause, text.as_bytes())?,
            ('x' | 'X', Value::Bytes(bytes)) => hexadecimal(clause, bytes)?,
            _ => return Err(refusal()),
        };
        self.push(&text)
    }

    /// Writes a value roughly as it would appear in an expression.
    fn literal(&mut self, value: &Value<'_>) -> Result<(), Error> {
        meter::spend(VALUE_STEPS)?;
        match value {
            Value::Null => self.push("null"),
            Value::Type(name) => self.push(name),
            Value::Bool(_) | Value::Int(_) | Value::Uint(_) => self.push(&value.to_cel_string()?),
            Value::Double(number) if number.is_finite() => self.push(&format!("{number:.6}")),
            Value::Double(_) => self.quoted("", &value.to_cel_string()?, ""),
            Value::String(text) => self.quoted("", text, ""),
            Value::Bytes(_) => self.quoted("b", &value.to_cel_string()?, ""),
            Value::Timestamp(_) => self.quoted("timestamp(", &value.to_cel_string()?, ")"),
            Value::Duration(_) => self.quoted("duration(", &value.to_cel_string()?, ")"),
            Value::List(list) => {
                self.push("[")?;
                for (index, item) in list.iter().enumerate() {
                    self.push(if index == 0 { "" } else { ", " })?;
                    self.literal(&item?)?;
                }
                self.push("]")
            }
            Value::Map(map) => self.map(map.iter().collect()),
            other => Err(Error::new(format!("error during formatting: no formatting function for {}", other.type_name()))),
        }
    }

    /// Writes entries in the order of their formatted keys.
    fn map(&mut self, entries: Vec<(Value<'_>, Result<Value<'_>, Error>)>) -> Result<(), Error> {
        let (mut sorted, mut key_bytes) = (Vec::with_capacity(entries.len()), 0);
        for (key, value) in entries {
            let mut text = Self::default();
            text.literal(&key)?;
            key_bytes += text.0.len();
            check_bytes(key_bytes)?;
            sorted.push((text.0, value?));
        }
        sorted.sort_by(|a, b| a.0.cmp(&b.0));
        self.push("{")?;
        for (index, (key, value)) in sorted.iter().enumerate() {
            [if index == 0 { "" } else { ", " }, key, ":"].into_iter().try_for_each(|text| self.push(text))?;
            self.literal(value)?;
        }
        self.push("}")
    }

    /// Writes `text` like Go's `%q`, between `before` and `after`.
    fn quoted(&mut self, before: &str, text: &str, after: &str) -> Result<(), Error> {
        meter::spend(text.len() as u64 / 2)?;
        self.0.extend([before, "\""]);
        for c in text.chars() {
            check_bytes(self.0.len())?;
            // Writing to a string cannot fail.
            _ = match (escape_letter(c), u32::from(c)) {
                (Some(letter), _) => write!(self.0, "\\{letter}"),
                (None, code) if c.is_ascii_control() => write!(self.0, "\\x{code:02x}"),
                (None, code) if c.is_control() || (c.is_whitespace() && c != ' ') => write!(self.0, "\\u{code:04x}"),
                (None, _) => self.0.write_char(c),
            };
        }
        self.0.extend(["\"", after]);
        Ok(())
    }
}

fn integer(clause: Clause, is_negative: bool, magnitude: u64) -> String {
    let sign = if is_negative { "-" } else { "" };
    match clause.verb {
        'b' => format!("{sign}{magnitude:b}"),
        'o' => format!("{sign}{magnitude:o}"),
        'x' => format!("{sign}{magnitude:x}"),
        'X' => format!("{sign}{magnitude:X}"),
        _ => format!("{sign}{magnitude}"),
    }
}

fn hexadecimal(clause: Clause, bytes: &[u8]) -> Result<String, Error> {
    check_bytes(bytes.len() * 2)?;
    let digits = if clause.verb == 'X' { b"0123456789ABCDEF" } else { b"0123456789abcdef" };
    Ok(bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| char::from(digits[usize::from(digit)])).collect())
}

/// Formats for the American locale, as upstream does: `1,234.50` and `1.234500×10⁰³`. With `%e` the precision is only a minimum width.
fn localized(clause: Clause, number: f64) -> String {
    let sign = if number < 0.0 { "-" } else { "" };
    let text = match clause.verb {
        _ if number.is_nan() => "NaN".to_owned(),
        _ if number.is_infinite() => format!("{sign}∞"),
        'f' => format!("{sign}{}", with_separators(&format!("{:.*}", clause.precision, number.abs()))),
        _ => {
            let plain = format!("{:.6e}", number.abs());
            let (mantissa, exponent) = plain.split_once('e').unwrap_or((&plain, "0"));
            let (minus, digits) = exponent.strip_prefix('-').map_or(("", exponent), |digits| ("⁻", digits));
            let raised = |digit: u8| "⁰¹²³⁴⁵⁶⁷⁸⁹".chars().nth(usize::from(digit - b'0'));
            let exponent: String = format!("{digits:0>2}").bytes().filter_map(raised).collect();
            format!("{sign}{mantissa}×10{minus}{exponent}")
        }
    };
    let width = if clause.verb == 'e' { clause.precision } else { 0 };
    format!("{text:>width$}")
}

fn with_separators(number: &str) -> String {
    let mut grouped = number.to_owned();
    let whole_digits = number.find('.').unwrap_or(number.len());
    (1..whole_digits).rev().skip(2).step_by(3).for_each(|at| grouped.insert(at, ','));
    grouped
}
