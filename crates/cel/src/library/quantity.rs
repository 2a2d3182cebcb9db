//! Kubernetes' functions for resource quantities.
//!
//! `tricorn_meta::Quantity` does not fit here. It stops at 2^63 and forgets how a number was written, while upstream's `isInteger` is false
//! for `1000m` and for `1.5Gi`.

use std::cmp::Ordering;

use tricorn_meta::quantity::ParseQuantityError;

use super::{comparisons, cost};
use crate::{Error, Opaque, Overload, Run, Type, Value};

pub(crate) const TYPE: &str = "kubernetes.Quantity";
/// The number of significant digits. It covers every 64-bit integer with nano precision.
const PRECISION: u32 = 37;
const NANO: i64 = -9;

pub(super) fn overloads() -> Vec<Overload> {
    let ty = || Type::object(TYPE, []);
    let parser = |name, result, run: Run| cost::parses_argument(Overload::global(name, [Type::String], result, run));
    let getter = |name, result, run: Run| Overload::member(name, [ty()], result, run);
    let mut overloads = vec![
        parser("quantity", ty(), |args| value(args[0].as_str()?).map_err(Error::new)),
        parser("isQuantity", Type::Bool, |args| Ok(Quantity::parse(args[0].as_str()?).is_ok().into())),
        Overload::global("sign", [ty()], Type::Int, |args| Ok(Value::Int(operand(&args[0])?.digits.cmp(&0) as i64))),
        getter("asApproximateFloat", Type::Double, |args| Ok(operand(&args[0])?.to_float().into())),
        getter("isInteger", Type::Bool, |args| Ok(operand(&args[0])?.to_integer().is_some().into())),
        getter("asInteger", Type::Int, |args| {
            operand(&args[0])?.to_integer().map(Value::Int).ok_or_else(|| Error::new("cannot convert value to integer"))
        }),
    ];
    for other in [ty(), Type::Int] {
        let operation = |name, run: Run| Overload::member(name, [ty(), other.clone()], ty(), run);
        overloads.push(operation("add", |args| Ok(Value::opaque(operand(&args[0])?.plus(operand(&args[1])?)))));
        overloads.push(operation("sub", |args| Ok(Value::opaque(operand(&args[0])?.plus(operand(&args[1])?.negated())))));
    }
    overloads.extend(comparisons::<Quantity>(&ty()));
    overloads
}

pub(crate) fn value<'a>(text: &str) -> Result<Value<'a>, String> {
    Quantity::parse(text).map(Value::opaque)
}

fn operand(value: &Value<'_>) -> Result<Quantity, Error> {
    match value {
        Value::Int(number) => Ok(Quantity { digits: (*number).into(), exponent: 0, is_small: true }),
        other => other.downcast().copied(),
    }
}

/// `digits` times ten to the power of `exponent`.
#[derive(Clone, Copy, Debug)]
struct Quantity {
    digits: i128,
    exponent: i64,
    /// Whether upstream would keep the digits in 64 bits. No other quantity converts to an integer.
    is_small: bool,
}

/// What a suffix multiplies by.
enum Suffix {
    PowerOfTen(i64),
    PowerOf1024(u32),
}

impl Suffix {
    fn parse(text: &str) -> Result<Self, String> {
        let position = |names: &[&str]| names.iter().zip(0_u8..).find(|(name, _)| **name == text).map(|(_, position)| position);
        if let Some(position) = position(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]) {
            return Ok(Self::PowerOfTen(NANO + 3 * i64::from(position)));
        }
        if let Some(position) = position(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
            return Ok(Self::PowerOf1024(u32::from(position) + 1));
        }
        if let Some(exponent) = text.strip_prefix(['e', 'E']).and_then(|exponent| exponent.parse::<i32>().ok()) {
            return Ok(Self::PowerOfTen(exponent.into()));
        }
        let number = text.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
        let is_well_formed = number.strip_prefix(['+', '-']).unwrap_or(number).bytes().all(|b| b.is_ascii_digit());
        Err(if is_well_formed { "unable to parse quantity's suffix".to_owned() } else { ParseQuantityError.to_string() })
    }
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

impl Quantity {
    fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err(ParseQuantityError.to_string());
        }
        let (whole, rest) = split_digits(text.strip_prefix(['+', '-']).unwrap_or(text).trim_start_matches('0'));
        let (fraction, suffix) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        let whole_digits = whole.len().max(1);
        let quantity = match Suffix::parse(suffix)? {
            Suffix::PowerOfTen(power) => {
                let number = Self::from_digits(whole, fraction, PRECISION - 1);
                let exponent = number.exponent + power;
                Self { exponent, is_small: whole_digits + fraction.len() <= 18 && exponent >= NANO, ..number }
            }
            Suffix::PowerOf1024(power) => {
                let number = Self::from_digits(whole, fraction, PRECISION - 1 - 3 * power);
                let is_small = fraction.is_empty() && whole_digits + 3 * power as usize <= 14;
                let largest = Self { digits: i64::MAX.into(), exponent: 0, is_small: false };
                Self { digits: number.digits << (10 * power), is_small, ..number }.min(largest)
            }
        };
        if !quantity.is_small && !text[..text.len() - suffix.len()].contains(|c: char| c.is_ascii_digit()) {
            return Err("unable to parse numeric part of quantity".to_owned());
        }
        let quantity = if quantity.is_small { quantity } else { quantity.in_nanos() };
        Ok(if text.starts_with('-') { quantity.negated() } else { quantity })
    }

    /// Reads a decimal number, rounding up after `precision` digits.
    fn from_digits(whole: &str, fraction: &str, precision: u32) -> Self {
        let mut significant = whole.bytes().chain(fraction.bytes()).skip_while(|digit| *digit == b'0');
        let digits = significant.by_ref().take(precision as usize).fold(0, |number, digit| number * 10 + i128::from(digit - b'0'));
        let (dropped, is_exact) = significant.fold((0, true), |(count, is_exact), digit| (count + 1, is_exact && digit == b'0'));
        Self { digits: digits + i128::from(!is_exact), exponent: dropped - fraction.len() as i64, is_small: false }
    }

    /// Rounds a positive quantity up to nano units.
    fn in_nanos(self) -> Self {
        if self.exponent >= NANO {
            return self.refined_to(NANO);
        }
        let rounded_down = Self { digits: self.digits_at(NANO), exponent: NANO, ..self };
        Self { digits: rounded_down.digits + i128::from(rounded_down < self), ..rounded_down }
    }

    /// The same number with its exponent lowered to `exponent`, or as far as the precision allows.
    fn refined_to(mut self, exponent: i64) -> Self {
        if self.digits == 0 {
            self.exponent = self.exponent.min(exponent);
        }
        while self.exponent > exponent && self.digits.abs() < 10_i128.pow(PRECISION - 1) {
            (self.digits, self.exponent) = (self.digits * 10, self.exponent - 1);
        }
        self
    }

    /// The digits for a higher exponent, truncated.
    fn digits_at(self, exponent: i64) -> i128 {
        let divisor = u32::try_from(exponent - self.exponent).ok().and_then(|places| 10_i128.checked_pow(places));
        divisor.map_or(0, |divisor| self.digits / divisor)
    }

    /// The digits of both for a common exponent, and that exponent.
    fn aligned(self, other: Self) -> (i128, i128, i64) {
        let (a, b) = (self.refined_to(other.exponent), other.refined_to(self.exponent));
        let exponent = a.exponent.max(b.exponent);
        (a.digits_at(exponent), b.digits_at(exponent), exponent)
    }

    fn negated(self) -> Self {
        Self { digits: -self.digits, ..self }
    }

    fn plus(self, other: Self) -> Self {
        let are_small = self.is_small && other.is_small;
        if are_small && (self.digits == 0 || other.digits == 0) {
            return if other.digits == 0 { self } else { other };
        }
        let (a, b, exponent) = self.aligned(other);
        if (a + b).abs() >= 10_i128.pow(PRECISION) {
            return Self { digits: (a + b) / 10, exponent: exponent + 1, is_small: false };
        }
        Self { digits: a + b, exponent, is_small: are_small && [a, b, a + b].into_iter().all(|digits| i64::try_from(digits).is_ok()) }
    }

    fn to_integer(self) -> Option<i64> {
        let whole = self.refined_to(0);
        i64::try_from(whole.digits).ok().filter(|_| self.is_small && whole.exponent == 0)
    }

    fn to_float(self) -> f64 {
        self.digits as f64 * 10_f64.powi(i32::try_from(self.exponent).unwrap_or(i32::MAX))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        let (a, b, _) = self.aligned(*other);
        a.cmp(&b)
    }
}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Quantity {}

impl Opaque for Quantity {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        Ok(self == other.downcast::<Self>()?)
    }
}
