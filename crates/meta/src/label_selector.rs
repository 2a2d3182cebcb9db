//! Label selectors, in query string form (`app=web,tier in (a, b),!old`) and in object form.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use crate::json;
use crate::names;

/// One requirement of a label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// The label has one of these values.
    In(String, BTreeSet<String>),
    /// The label is absent or has none of these values.
    NotIn(String, BTreeSet<String>),
    /// The label is present.
    Exists(String),
    /// The label is absent.
    DoesNotExist(String),
    /// The label's value is an integer greater than this.
    GreaterThan(String, i64),
    /// The label's value is an integer less than this.
    LessThan(String, i64),
}

impl Requirement {
    /// Whether labels, looked up by `get`, satisfy the condition.
    fn matches<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        let number = |key: &str| get(key).and_then(|value| value.parse::<i64>().ok());
        match self {
            Self::In(key, values) => get(key).is_some_and(|value| values.contains(value)),
            Self::NotIn(key, values) => get(key).is_none_or(|value| !values.contains(value)),
            Self::Exists(key) => get(key).is_some(),
            Self::DoesNotExist(key) => get(key).is_none(),
            Self::GreaterThan(key, than) => number(key).is_some_and(|n| n > *than),
            Self::LessThan(key, than) => number(key).is_some_and(|n| n < *than),
        }
    }
}

/// Requirements that must all hold. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    nothing: bool,
}

impl LabelSelector {
    /// A selector that matches everything.
    pub fn everything() -> Self {
        Self::default()
    }

    /// A selector that matches nothing.
    pub fn nothing() -> Self {
        Self { requirements: Vec::new(), nothing: true }
    }

    /// Parses the query string form. Error messages match upstream's.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parser = Parser { rest: text };
        let mut requirements = Vec::new();
        if parser.is_at_end() {
            return Ok(Self::everything());
        }
        if !parser.is_at_requirement() {
            return Err(format!("found '{}', expected: !, identifier, or 'end of string'", parser.peek()));
        }
        loop {
            requirements.push(parser.requirement().map_err(|why| format!("unable to parse requirement: {why}"))?);
            if parser.is_at_end() {
                return Ok(Self { requirements, nothing: false });
            }
            if !parser.take(",") {
                return Err(format!("found '{}', expected: ',' or 'end of string'", parser.peek()));
            }
            if !parser.is_at_requirement() {
                return Err(format!("found '{}', expected: identifier after ','", parser.peek()));
            }
        }
    }

    /// Parses the object form: `matchLabels` and `matchExpressions`. Null matches nothing, and an empty object matches everything.
    pub fn from_json(value: &Value) -> Result<Self, String> {
        if value.is_null() {
            return Ok(Self::nothing());
        }
        let mut requirements: Vec<Requirement> =
            json::strings(value, "matchLabels").into_iter().map(|(key, value)| Requirement::In(key, [value].into())).collect();
        for expression in json::list(value, "matchExpressions") {
            let key = json::text(expression, "key").to_owned();
            let values = json::list(expression, "values").iter().filter_map(Value::as_str).map(str::to_owned).collect();
            requirements.push(match json::text(expression, "operator") {
                "In" => Requirement::In(key, values),
                "NotIn" => Requirement::NotIn(key, values),
                "Exists" => Requirement::Exists(key),
                "DoesNotExist" => Requirement::DoesNotExist(key),
                other => return Err(format!("{other:?} is not a valid label selector operator")),
            });
        }
        Ok(Self { requirements, nothing: false })
    }

    /// A selector for exactly these labels.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        let requirements = labels.iter().map(|(key, value)| Requirement::In(key.clone(), [value.clone()].into())).collect();
        Self { requirements, nothing: false }
    }

    /// Whether the selector matches everything.
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty() && !self.nothing
    }

    /// The requirements.
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// Whether labels satisfy all conditions.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_by(|key| labels.get(key).map(String::as_str))
    }

    /// Whether the labels of an object (`metadata.labels`) satisfy all conditions.
    pub fn matches_object(&self, object: &Value) -> bool {
        let labels = object.get("metadata").and_then(|metadata| metadata.get("labels"));
        self.matches_by(|key| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str))
    }

    /// Whether labels, looked up by `get`, satisfy all conditions.
    pub fn matches_by<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.nothing && self.requirements.iter().all(|requirement| requirement.matches(&get))
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |values: &BTreeSet<String>| values.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        for (index, requirement) in self.requirements.iter().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            match requirement {
                Requirement::In(key, values) if values.len() == 1 => write!(f, "{key}={}", joined(values))?,
                Requirement::In(key, values) => write!(f, "{key} in ({})", joined(values))?,
                Requirement::NotIn(key, values) if values.len() == 1 => write!(f, "{key}!={}", joined(values))?,
                Requirement::NotIn(key, values) => write!(f, "{key} notin ({})", joined(values))?,
                Requirement::Exists(key) => f.write_str(key)?,
                Requirement::DoesNotExist(key) => write!(f, "!{key}")?,
                Requirement::GreaterThan(key, than) => write!(f, "{key}>{than}")?,
                Requirement::LessThan(key, than) => write!(f, "{key}<{than}")?,
            }
        }
        Ok(())
    }
}

/// Characters that end an identifier.
const SYMBOLS: &str = "=!<>(),";

/// Operators and punctuation, longest first.
const TOKENS: &[&str] = &["!=", "==", "=", "!", "<", ">", "(", ")", ","];

/// A parser for the query string form.
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn skip_space(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_space();
        self.rest.is_empty()
    }

    /// Whether the next token starts a requirement: an identifier or `!`.
    fn is_at_requirement(&mut self) -> bool {
        let next = self.peek();
        next == "!" || next.starts_with(|c: char| !SYMBOLS.contains(c))
    }

    /// Returns the next token without consuming it; empty at the end.
    fn peek(&mut self) -> &'a str {
        self.skip_space();
        let symbol = TOKENS.iter().find(|symbol| self.rest.starts_with(**symbol));
        let end = match symbol {
            Some(symbol) => symbol.len(),
            None => self.rest.find(|c: char| c.is_whitespace() || SYMBOLS.contains(c)).unwrap_or(self.rest.len()),
        };
        self.rest.split_at(end).0
    }

    /// Consumes `token` if it is next.
    fn take(&mut self, token: &str) -> bool {
        let found = self.peek() == token;
        if found {
            self.rest = self.rest.split_at(token.len()).1;
        }
        found
    }

    /// Consumes an identifier.
    fn identifier(&mut self) -> Result<&'a str, String> {
        let word = self.peek();
        if word.is_empty() || word.starts_with(|c: char| SYMBOLS.contains(c)) {
            return Err(format!("found '{word}', expected: identifier"));
        }
        self.rest = self.rest.split_at(word.len()).1;
        Ok(word)
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        let absent = self.take("!");
        let key = self.identifier()?.to_owned();
        if let Some(reason) = names::qualified_name(&key).first() {
            return Err(format!("<nil>: Invalid value: {}: {reason}", crate::field::quote(&key)));
        }
        if absent {
            return Ok(Requirement::DoesNotExist(key));
        }
        let operator = self.peek();
        if !matches!(operator, "" | ",") {
            self.rest = self.rest.split_at(operator.len()).1;
        }
        match operator {
            "" | "," => Ok(Requirement::Exists(key)),
            "=" | "==" => self.value(&key).map(|value| Requirement::In(key, [value].into())),
            "!=" => self.value(&key).map(|value| Requirement::NotIn(key, [value].into())),
            ">" => self.number().map(|than| Requirement::GreaterThan(key, than)),
            "<" => self.number().map(|than| Requirement::LessThan(key, than)),
            "in" => self.values(&key).map(|values| Requirement::In(key, values)),
            "notin" => self.values(&key).map(|values| Requirement::NotIn(key, values)),
            other => Err(format!("found '{other}', expected: in, notin, =, ==, !=, gt, lt")),
        }
    }

    /// Consumes the value after an operator, which may be empty.
    fn operand(&mut self) -> Result<&'a str, String> {
        if matches!(self.peek(), "" | ",") { Ok("") } else { self.identifier() }
    }

    fn value(&mut self, key: &str) -> Result<String, String> {
        let value = self.operand()?;
        validate_value(key, 0, value)?;
        Ok(value.to_owned())
    }

    fn number(&mut self) -> Result<i64, String> {
        let value = self.operand()?;
        value.parse().map_err(|_| {
            format!("values[0]: Invalid value: {}: for 'Gt', 'Lt' operators, the value must be an integer", crate::field::quote(value))
        })
    }

    /// Consumes a parenthesized list of values. Nothing between two commas is the empty value.
    fn values(&mut self, key: &str) -> Result<BTreeSet<String>, String> {
        if !self.take("(") {
            return Err(format!("found '{}' expected: '('", self.peek()));
        }
        let mut values = BTreeSet::new();
        loop {
            values.insert(if matches!(self.peek(), "," | ")") { "" } else { self.identifier()? });
            if self.take(")") {
                break;
            }
            if !self.take(",") {
                return Err(format!("found '{}', expected: ',' or ')'", self.peek()));
            }
        }
        values.iter().enumerate().try_for_each(|(index, value)| validate_value(key, index, value))?;
        Ok(values.into_iter().map(str::to_owned).collect())
    }
}

/// Rejects an invalid label value.
fn validate_value(key: &str, index: usize, value: &str) -> Result<(), String> {
    match names::label_value(value).first() {
        None => Ok(()),
        Some(reason) => Err(format!("values[{index}][{key}]: Invalid value: {}: {reason}", crate::field::quote(value))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selectors_match_as_kubectl_users_expect() {
        let labels: BTreeMap<String, String> = [("app", "web"), ("tier", "front"), ("n", "5")].map(|(k, v)| (k.into(), v.into())).into();
        let cases = [
            ("", true),
            ("app=web", true),
            ("app==web", true),
            ("app=db", false),
            ("app!=db", true),
            ("missing!=x", true),
            ("app", true),
            ("!app", false),
            ("!missing", true),
            ("tier in (front, back)", true),
            ("tier notin (front,back)", false),
            ("missing notin (a)", true),
            ("n>4", true),
            ("n<5", false),
            ("app=web,tier=front", true),
            ("app=web , tier = back", false),
            ("app=", false),
            (" app in (web) ,!x", true),
        ];
        for (text, expected) in cases {
            assert_eq!(LabelSelector::parse(text).map(|s| s.matches(&labels)), Ok(expected), "{text}");
        }
        for bad in ["app in", "app in (a", "=x", "app=a b", "-app=x", "a,,b", "app=a,"] {
            assert!(LabelSelector::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parse_errors_match_upstream() {
        let name =
            "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
        let value = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.'";
        for (text, expected) in [
            ("=x", "found '=', expected: !, identifier, or 'end of string'"),
            ("a,,b", "found ',', expected: identifier after ','"),
            ("a=1,", "found '', expected: identifier after ','"),
            ("a=b c d", "found 'c', expected: ',' or 'end of string'"),
            ("a b", "unable to parse requirement: found 'b', expected: in, notin, =, ==, !=, gt, lt"),
            ("a in b", "unable to parse requirement: found 'b' expected: '('"),
            ("a in (b c)", "unable to parse requirement: found 'c', expected: ',' or ')'"),
            ("a>b", "unable to parse requirement: values[0]: Invalid value: \"b\": for 'Gt', 'Lt' operators, the value must be an integer"),
            ("!", "unable to parse requirement: found '', expected: identifier"),
            ("-a=x", &format!("unable to parse requirement: <nil>: Invalid value: \"-a\": {name}")),
            ("a in (c,-b)", &format!("unable to parse requirement: values[0][a]: Invalid value: \"-b\": {value}")),
        ] {
            let message = LabelSelector::parse(text).err().unwrap_or_default();
            assert!(message.starts_with(expected), "{text}: {message}");
        }
        assert_eq!(LabelSelector::parse("a notin ( c,,b, c)").map(|selector| selector.to_string()), Ok("a notin (,b,c)".to_owned()));
        assert_eq!(LabelSelector::parse("a in ()").map(|selector| selector.to_string()), Ok("a=".to_owned()));
    }

    #[test]
    fn the_object_form_matches_the_same() {
        let selector =
            LabelSelector::from_json(&json!({"matchLabels": {"a": "1"}, "matchExpressions": [{"key": "b", "operator": "Exists"}]}));
        assert_eq!(selector.map(|s| s.to_string()), Ok("a=1,b".to_owned()));
        assert!(LabelSelector::from_json(&json!({})).is_ok_and(|s| s.is_everything()));
        assert!(LabelSelector::from_json(&Value::Null).is_ok_and(|s| !s.matches(&BTreeMap::new())));
        assert!(LabelSelector::from_json(&json!({"matchExpressions": [{"key": "b", "operator": "Like"}]})).is_err());
    }
}
