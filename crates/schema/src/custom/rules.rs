//! The CEL rules of a CRD schema (`x-kubernetes-validations`), compiled. `kinds/crd_rules.rs` checks them when a CRD is written.

mod evaluate;
mod ratcheting;

use std::sync::Arc;

use serde_json::Value;
use tricorn_cel::{Env, Program, Schema, Type};
use tricorn_meta::FieldPath;

use super::field_path;

pub(crate) use evaluate::check_default;
pub use evaluate::{RuleOutcome, skipped_rules_error};

/// The schema keyword that holds rules.
pub(crate) const VALIDATIONS: &str = "x-kubernetes-validations";
pub(crate) const IN_COMBINATOR: &str = "x-kubernetes-validations cannot be used inside allOf, anyOf, oneOf or not";
const SELF: &str = "self";
const OLD_SELF: &str = "oldSelf";

/// The rules of a schema node and of the nodes below it. Subtrees without rules are left out.
#[derive(Debug)]
pub struct Rules {
    pub(crate) own: OwnRules,
    pub(crate) properties: Vec<(String, Rules)>,
    pub(crate) additional_properties: Option<Box<Rules>>,
    pub(crate) items: Option<Box<Rules>>,
}

/// The rules of one schema node. The last two variants refuse every value, and occur only in CRDs that an earlier release stored.
#[derive(Debug)]
pub(crate) enum OwnRules {
    None,
    /// The type of `self`, and the rules in the order of the schema.
    Compiled(Arc<Schema>, Vec<Rule>),
    /// The node has no CEL type.
    Untyped,
    /// There are rules inside `allOf`, `anyOf`, `oneOf` or `not`.
    InCombinator,
}

/// One entry of `x-kubernetes-validations`.
#[derive(Debug)]
pub(crate) struct Rule {
    /// The compiled `rule`, or why it does not compile.
    pub condition: Result<Expression, String>,
    /// The same for `messageExpression`, if it is set and the rule compiles.
    pub message_expression: Option<Result<Expression, String>>,
    /// Whether this is a transition rule.
    pub uses_old_self: bool,
    is_old_self_optional: bool,
    field_path: Option<FieldPath>,
}

#[derive(Debug)]
pub(crate) struct Expression {
    program: Program,
    /// The estimated cost of one evaluation in the worst case.
    pub max_cost: u64,
}

impl Rules {
    /// Compiles the rules of an `openAPIV3Schema`. Returns `None` if it has none.
    pub fn compile(schema: &Value) -> Option<Self> {
        Self::compile_node(schema, None, true)
    }

    /// `inherited` is the node's part of the type of an ancestor with rules.
    fn compile_node(schema: &Value, inherited: Option<&Arc<Schema>>, is_root: bool) -> Option<Self> {
        let written = written_rules(schema);
        let is_resource = is_root || schema["x-kubernetes-embedded-resource"] == true;
        let typed = inherited.cloned().or_else(|| (!written.is_empty()).then(|| Schema::from_openapi(schema, is_resource)));
        let own = match typed.as_ref().and_then(|typed| Some((typed, typed.to_type("selfType")?))) {
            _ if combinator_branches(schema).any(has_rules) => OwnRules::InCombinator,
            _ if written.is_empty() => OwnRules::None,
            Some((typed, of)) => {
                OwnRules::Compiled(typed.clone(), written.iter().map(|rule| Rule::compile(rule, schema, typed, &of)).collect())
            }
            None => OwnRules::Untyped,
        };
        let typed = typed.as_deref();
        let property = |(name, property): (&String, &Value)| {
            Self::compile_node(property, typed.and_then(|typed| typed.property(name)), false).map(|rules| (name.clone(), rules))
        };
        let element = |keyword: &str, typed| Self::compile_node(schema.get(keyword)?, typed, false).map(Box::new);
        let node = Self {
            own,
            properties: schema["properties"].as_object().into_iter().flatten().filter_map(property).collect(),
            additional_properties: element("additionalProperties", typed.and_then(Schema::additional_properties)),
            items: element("items", typed.and_then(Schema::items)),
        };
        let is_leaf = node.properties.is_empty() && node.additional_properties.is_none() && node.items.is_none();
        (!is_leaf || !matches!(node.own, OwnRules::None)).then_some(node)
    }
}

impl Rule {
    fn compile(written: &Value, schema: &Value, typed: &Schema, self_type: &Type) -> Self {
        let text = |key: &str| written[key].as_str().unwrap_or_default();
        let is_old_self_optional = written["optionalOldSelf"] == true;
        let old_type = if is_old_self_optional { Type::optional(self_type.clone()) } else { self_type.clone() };
        let env = Env::new().variable(SELF, self_type.clone()).variable(OLD_SELF, old_type);
        let condition = Expression::compile(&env, text("rule"), typed, &CONDITION);
        let message = Some(text("messageExpression")).filter(|source| condition.is_ok() && !source.is_empty());
        Self {
            message_expression: message.map(|source| Expression::compile(&env, source, typed, &MESSAGE)),
            uses_old_self: condition.as_ref().is_ok_and(|condition| condition.program.uses_variable(OLD_SELF)),
            condition,
            is_old_self_optional,
            field_path: field_path::resolve(schema, text("fieldPath"), true)
                .ok()
                .map(|(path, _)| path)
                .filter(|path| *path != FieldPath::root()),
        }
    }
}

/// What an expression must evaluate to, and upstream's words for the ways in which it can be wrong.
struct Purpose {
    result: Type,
    check_failed: &'static str,
    wrong_result: &'static str,
    instantiation_failed: &'static str,
}

const CONDITION: Purpose = Purpose {
    result: Type::Bool,
    check_failed: "compilation failed",
    wrong_result: "cel expression must evaluate to a bool",
    instantiation_failed: "program instantiation failed",
};

const MESSAGE: Purpose = Purpose {
    result: Type::String,
    check_failed: "messageExpression compilation failed",
    wrong_result: "messageExpression must evaluate to a string",
    instantiation_failed: "messageExpression instantiation failed",
};

impl Expression {
    fn compile(env: &Env, source: &str, typed: &Schema, purpose: &Purpose) -> Result<Self, String> {
        let checked = env.check(source).map_err(|error| format!("{}: {error}", purpose.check_failed))?;
        if *checked.result_type() != purpose.result {
            return Err(purpose.wrong_result.to_owned());
        }
        let program = checked.program().map_err(|error| format!("{}: {error}", purpose.instantiation_failed))?;
        Ok(Self { program, max_cost: checked.estimate_cost(Some(typed)).max })
    }
}

fn written_rules(schema: &Value) -> &[Value] {
    schema[VALIDATIONS].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn combinator_branches(schema: &Value) -> impl Iterator<Item = &Value> {
    ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|keyword| schema.get(keyword)?.as_array()).flatten().chain(schema.get("not"))
}

/// Whether a schema has a rule at any level.
pub fn has_rules(schema: &Value) -> bool {
    let properties = schema["properties"].as_object().into_iter().flatten().map(|(_, property)| property);
    let elements = schema.get("additionalProperties").into_iter().chain(schema.get("items"));
    !written_rules(schema).is_empty() || properties.chain(elements).chain(combinator_branches(schema)).any(has_rules)
}

#[cfg(test)]
mod tests;
