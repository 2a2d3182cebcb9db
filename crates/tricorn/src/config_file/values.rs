//! Turns the value of a key into arguments for its flag.

use std::any::TypeId;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command};

use super::document::{Entry, Value};

/// Whether `text` sets `key`. Empty text does not, except that it turns hard eviction off, as it does for the kubelet.
pub fn is_set(key: &str, text: &str) -> bool {
    !text.is_empty() || key == "eviction-hard"
}

/// Reads true, yes, on or 1 and their opposites, in any case.
pub fn boolean(text: &str) -> Option<bool> {
    BoolishValueParser::new().parse_ref(&Command::default(), None, text.trim().as_ref()).ok()
}

/// Whether the values of `flag` are of type `T`.
pub fn has_type<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

/// The arguments that set `flag` to the value of `entry`.
pub fn arguments(entry: &Entry, flag: &Arg) -> Result<Vec<String>> {
    let long = flag.get_long().unwrap_or_default();
    let values = of(entry, flag)?.into_iter();
    if flag.get_action().takes_values() {
        return Ok(values.map(|value| format!("--{long}={value}")).collect());
    }
    Ok(values.filter(|value| value == "true").map(|_| format!("--{long}")).collect())
}

/// The value of `entry` as values of `flag`. That of a switch is `true` or `false`.
pub fn of(entry: &Entry, flag: &Arg) -> Result<Vec<String>> {
    if has_type::<bool>(flag) {
        return Ok(vec![entry.boolean().context("expected true or false")?.to_string()]);
    }
    let items = match &entry.value {
        Value::Null => &[],
        Value::Scalar(text) => std::slice::from_ref(text),
        Value::Items(items) if matches!(flag.get_action(), ArgAction::Append) => &items[..],
        // A mapping here is usually the next key, indented by mistake.
        Value::Items(items) if items.len() == 1 && (!items[0].contains('=') || entry.key == "runtime-config") => &items[..],
        Value::Items(_) => bail!("expected a single value"),
    };
    let mut values = Vec::new();
    for item in items {
        let parts: Vec<&str> = match flag.get_value_delimiter() {
            Some(delimiter) if !item.is_empty() => item.split(delimiter).map(str::trim).filter(|part| !part.is_empty()).collect(),
            _ => vec![item],
        };
        for part in parts {
            ensure!(!part.starts_with(['“', '”', '‘', '’', '„']), "typographic quotes are not quotes in YAML: use \" or none");
            ensure!(!(has_type::<PathBuf>(flag) && part.starts_with("~/")), "only a shell expands ~: give the full path");
            let number = integer(part).filter(|_| is_integer(flag));
            values.push(number.map_or_else(|| part.to_owned(), |number| number.to_string()));
        }
    }
    Ok(values)
}

fn is_integer(flag: &Arg) -> bool {
    let types = [has_type::<u8>, has_type::<u16>, has_type::<u32>, has_type::<u64>, has_type::<usize>, has_type::<i32>, has_type::<i64>];
    types.iter().any(|has_type| has_type(flag))
}

/// A whole number in one of YAML's forms: `1_000`, `0x10`, `0o17`, `20.0` or Helm's `8.589934592e+09`.
fn integer(text: &str) -> Option<u64> {
    /// Above this, a float does not hold every whole number.
    const MAX_EXACT: f64 = (1_u64 << 53) as f64;
    let digits = text.replace('_', "");
    match digits.split_at_checked(2) {
        Some(("0x", digits)) => u64::from_str_radix(digits, 16).ok(),
        Some(("0o", digits)) => u64::from_str_radix(digits, 8).ok(),
        // In much of the world, 1.000 is a thousand.
        _ if digits.ends_with(".000") => None,
        _ => digits
            .parse::<f64>()
            .ok()
            .filter(|number| number.fract() == 0.0 && (0.0..MAX_EXACT).contains(number))
            .map(|number| number as u64),
    }
}
