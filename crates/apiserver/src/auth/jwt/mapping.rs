//! Turns the claims of a verified token into a user, and applies the claim and user validation rules. No I/O.

use super::claims::strings;
use super::config::{ClaimOrExpression, ClaimRule, ExtraMapping, JwtConfig};
use crate::auth::config_file::Distinct;
use crate::auth::expression::{Expression, Scope, user_fields};
use serde_json::{Map, Value as Json, json};
use tricorn_cel::{Type, Value};
use tricorn_meta::{FieldError, FieldPath, UserInfo, names};

const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// A value that is found under two names is copied, so each such level doubles a token's size. Deeper ones have only the escaped name.
const MAX_NESTED_COPIES: usize = 4;
const BOTH_SET: &str = "claim and expression can't both be set";
const NEITHER_SET: &str = "claim or expression is required";
const EMAIL_UNVERIFIED: &str = "claims.email_verified must be used in claimMappings.username.expression or \
    claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in \
    claimMappings.username.expression";

/// Where one attribute of the user comes from.
#[derive(Default)]
enum Source {
    #[default]
    None,
    Claim {
        name: String,
        prefix: String,
    },
    Expression(Box<Expression>),
}

struct Rule {
    condition: Expression,
    message: String,
}

/// The compiled `claimMappings`, `claimValidationRules` and `userValidationRules` of one issuer.
#[derive(Default)]
pub(super) struct Mapping {
    username: Source,
    groups: Source,
    uid: Source,
    extra: Vec<(String, Expression)>,
    required_claims: Vec<(String, String)>,
    claim_rules: Vec<Rule>,
    user_rules: Vec<Rule>,
}

impl Mapping {
    /// Adds what is wrong to `errors`. The result may be used only if nothing is.
    pub(super) fn compile(config: &JwtConfig, path: &FieldPath, errors: &mut Vec<FieldError>) -> Self {
        let (claims, mut mapping) = (Scope::new("claims", Type::map(Type::String, Type::Any)), Self::default());
        mapping.add_claim_rules(&config.claim_validation_rules, &claims, &path.child("claimValidationRules"), errors);

        let (mappings, at) = (&config.claim_mappings, path.child("claimMappings"));
        if mappings.username.claim.is_empty() && mappings.username.expression.is_empty() {
            errors.push(FieldError::required(&at.child("username"), NEITHER_SET));
        }
        mapping.username = Source::compile(&mappings.username, true, &claims, &at.child("username"), errors);
        mapping.groups = Source::compile(&mappings.groups, true, &claims, &at.child("groups"), errors);
        mapping.uid = Source::compile(&mappings.uid, false, &claims, &at.child("uid"), errors);
        mapping.add_extra(&mappings.extra, &claims, &at.child("extra"), errors);
        if let Source::Expression(username) = &mapping.username {
            let (extra, rules) = (mapping.extra.iter().map(|(_, value)| value), mapping.claim_rules.iter().map(|rule| &rule.condition));
            if username.selects("email") && !extra.chain(rules).chain([&**username]).any(|expression| expression.selects("email_verified"))
            {
                errors.push(FieldError::invalid(&at.child("username.expression"), username.source.as_str(), EMAIL_UNVERIFIED));
            }
        }

        let (user, mut seen) = (Scope::new("user", Type::object("kubernetes.UserInfo", user_fields("username"))), Distinct::default());
        for (index, rule) in config.user_validation_rules.iter().enumerate() {
            let at = path.child("userValidationRules").index(index).child("expression");
            seen.check(&rule.expression, &at, errors);
            let condition = user.condition(&rule.expression, &at, errors);
            mapping.user_rules.extend(condition.map(|condition| Rule { condition, message: rule.message.clone() }));
        }
        mapping
    }

    fn add_claim_rules(&mut self, rules: &[ClaimRule], scope: &Scope, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let (mut claims, mut expressions) = (Distinct::default(), Distinct::default());
        for (index, rule) in rules.iter().enumerate() {
            let at = path.index(index);
            let misplaced = |field: &str, value: &str, other: &str| {
                (!value.is_empty())
                    .then(|| FieldError::invalid(&at.child(field), value, format!("may not be specified when {other} is set")))
            };
            match (rule.claim.as_str(), rule.expression.as_str()) {
                ("", "") => errors.push(FieldError::required(&at, NEITHER_SET)),
                (claim, "") => {
                    errors.extend(misplaced("message", &rule.message, "claim"));
                    claims.check(claim, &at.child("claim"), errors);
                    self.required_claims.push((claim.to_owned(), rule.required_value.clone()));
                }
                ("", source) => {
                    errors.extend(misplaced("requiredValue", &rule.required_value, "expression"));
                    expressions.check(source, &at.child("expression"), errors);
                    let condition = scope.condition(source, &at.child("expression"), errors);
                    self.claim_rules.extend(condition.map(|condition| Rule { condition, message: rule.message.clone() }));
                }
                (claim, _) => errors.push(FieldError::invalid(&at, claim, BOTH_SET)),
            }
        }
    }

    fn add_extra(&mut self, mappings: &[ExtraMapping], scope: &Scope, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let mut seen = Distinct::default();
        for (index, ExtraMapping { key, value_expression }) in mappings.iter().enumerate() {
            let at = path.index(index);
            errors.extend(extra_key_problem(key).map(|problem| FieldError::invalid(&at.child("key"), key.as_str(), problem)));
            seen.check(key, &at.child("key"), errors);
            self.extra.extend(scope.value(value_expression, &at.child("valueExpression"), errors).map(|value| (key.clone(), value)));
        }
    }

    /// Returns the user that `claims` describe, or the reason for rejecting them.
    pub(super) fn user(&self, claims: &Json) -> Result<UserInfo, String> {
        let (name, groups) = (self.username(claims)?, self.groups(claims)?);
        let mut user = UserInfo { name, groups, uid: self.uid.text(claims, "uid")?, ..UserInfo::default() };
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, expression) in &self.extra {
            let values = expression.evaluate(&view(expression, claims), string_list);
            let values = values.map_err(|why| format!("oidc: error evaluating extra claim expression: {why}"))?;
            user.extra.extend((!values.is_empty()).then(|| (key.clone(), values)));
        }
        for (claim, wanted) in &self.required_claims {
            let found = claims.get(claim).ok_or_else(|| format!("oidc: required claim {claim} not present in ID token"))?;
            let found = found.as_str().ok_or_else(|| format!("oidc: parse claim {claim}: not a string"))?;
            if found != wanted {
                return Err(format!("oidc: required claim {claim} value does not match. Got = {found}, want = {wanted}"));
            }
        }
        check(&self.claim_rules, claims).map_err(|why| format!("oidc: error evaluating claim validation expression: {why}"))?;
        let fields = json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check(&self.user_rules, &fields).map_err(|why| format!("oidc: error evaluating user info validation rule: {why}"))?;
        Ok(user)
    }

    fn username(&self, claims: &Json) -> Result<String, String> {
        match (&self.username, self.username.text(claims, "username")?) {
            (Source::Claim { name, .. }, found) if found.is_empty() => Err(format!("oidc: the username claim {name:?} is empty")),
            (Source::Claim { name, .. }, _) if name == "email" && claims.get("email_verified").is_some_and(|verified| verified != true) => {
                Err("oidc: email not verified".to_owned())
            }
            (Source::Claim { prefix, .. }, found) => Ok(format!("{prefix}{found}")),
            (_, found) if found.is_empty() => Err("oidc: empty username via CEL expression is not allowed".to_owned()),
            (_, found) => Ok(found),
        }
    }

    fn groups(&self, claims: &Json) -> Result<Vec<String>, String> {
        match &self.groups {
            Source::None => Ok(Vec::new()),
            // Without its groups, the user could pass a rule that excludes one of them.
            Source::Claim { name, .. } if claims.get(name).is_none() && claims["_claim_names"].get(name).is_some() => {
                Err(format!("oidc: the claim {name:?} is distributed, which is not supported: have the issuer put it into the token"))
            }
            Source::Claim { name, prefix } => match strings(&claims[name]) {
                Some(groups) => Ok(groups.into_iter().map(|group| format!("{prefix}{group}")).collect()),
                None => Err(format!("oidc: parse groups claim {name:?}: not a string or a list of strings")),
            },
            Source::Expression(expression) => expression
                .evaluate(&view(expression, claims), string_list)
                .map_err(|why| format!("oidc: error evaluating group claim expression: {why}")),
        }
    }
}

impl Source {
    fn compile(config: &ClaimOrExpression, has_prefix: bool, scope: &Scope, path: &FieldPath, errors: &mut Vec<FieldError>) -> Self {
        let at = path.child("prefix");
        errors.push(match (config.claim.as_str(), config.expression.as_str(), config.prefix.as_deref()) {
            (.., Some(_)) if !has_prefix => FieldError::forbidden(&at, "unknown field"),
            ("", "", _) => return Self::None,
            (_, "", None) if has_prefix => {
                FieldError::required(&at, "prefix is required when claim is set. It can be set to an empty string to disable prefixing")
            }
            (name, "", prefix) => return Self::Claim { name: name.to_owned(), prefix: prefix.unwrap_or_default().to_owned() },
            ("", source, None) => {
                return scope.value(source, &path.child("expression"), errors).map(Box::new).map_or(Self::None, Self::Expression);
            }
            ("", _, Some(prefix)) => FieldError::invalid(&at, prefix, "may not be specified when expression is set"),
            _ => FieldError::invalid(path, "", BOTH_SET),
        });
        Self::None
    }

    /// The value of an attribute that is one string, without its prefix.
    fn text(&self, claims: &Json, attribute: &str) -> Result<String, String> {
        match self {
            Self::None => Ok(String::new()),
            Self::Claim { name, .. } => {
                let found = claims.get(name).ok_or("claim not present").and_then(|found| found.as_str().ok_or("not a string"));
                found.map(str::to_owned).map_err(|why| format!("oidc: parse {attribute} claim {name:?}: {why}"))
            }
            Self::Expression(expression) => expression
                .evaluate(&view(expression, claims), |value| {
                    value.as_str().map(str::to_owned).map_err(|_| format!("{attribute} claim expression must return a string"))
                })
                .map_err(|why| format!("oidc: error evaluating {attribute} claim expression: {why}")),
        }
    }
}

fn extra_key_problem(key: &str) -> Option<&'static str> {
    let (domain, path) = key.split_once('/').unwrap_or_default();
    let is_reserved = |reserved| domain.strip_suffix(reserved).is_some_and(|rest: &str| rest.is_empty() || rest.ends_with('.'));
    if key != key.to_lowercase() {
        Some("must be lowercase")
    } else if !names::dns1123_subdomain(domain).is_empty() || path.is_empty() || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        Some("must be a domain-prefixed path (such as \"acme.io/foo\")")
    } else {
        ["k8s.io", "kubernetes.io"]
            .into_iter()
            .any(is_reserved)
            .then_some("k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use")
    }
}

fn check(rules: &[Rule], input: &Json) -> Result<(), String> {
    rules.iter().try_for_each(|Rule { condition, message }| match condition.holds(&view(condition, input))? {
        true => Ok(()),
        false => Err(format!("validation expression '{}' failed: {message}", condition.source)),
    })
}

/// Reads null, a string or a list of strings, and leaves out empty strings.
fn string_list(value: &Value<'_>) -> Result<Vec<String>, String> {
    let items = match value {
        Value::Null => Ok(Vec::new()),
        Value::List(list) => list.to_vec(),
        one => Ok(vec![one.clone()]),
    };
    let texts = items.and_then(|items| items.iter().map(|item| item.as_str().map(str::to_owned)).collect::<Result<Vec<_>, _>>());
    let mut texts = texts.map_err(|_| "expression must return a string or a list of strings")?;
    texts.retain(|text| !text.is_empty());
    Ok(texts)
}

/// `input` as upstream shows it to an expression: every number is a double, and a key such as `a.b` is also found as `a__dot__b`.
fn view(expression: &Expression, input: &Json) -> Json {
    view_of(&expression.source, input, MAX_NESTED_COPIES)
}

fn view_of(source: &str, input: &Json, copies: usize) -> Json {
    match input {
        Json::Number(number) => json!(number.as_f64()),
        Json::Array(items) => items.iter().map(|item| view_of(source, item, copies)).collect(),
        Json::Object(fields) => {
            let mut all = Map::new();
            for (key, value) in fields {
                let escaped = tricorn_cel::escape(key).filter(|escaped| escaped != key && source.contains(&**escaped));
                // A key that is itself `a__dot__b` must not pass for `a.b`.
                let is_lookalike = source.contains(key.as_str()) && tricorn_cel::unescape(key).is_some_and(|plain| *plain != **key);
                let left = if escaped.is_some() { copies.saturating_sub(1) } else { copies };
                if !is_lookalike && (escaped.is_none() || copies > 0) {
                    all.insert(key.clone(), view_of(source, value, left));
                }
                all.extend(escaped.map(|escaped| (escaped.into_owned(), view_of(source, value, left))));
            }
            all.into()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_cannot_pass_for_an_escaped_one() {
        let seen = |claims: Json| view_of("claims.a__dot__b", &claims, MAX_NESTED_COPIES);
        assert_eq!(seen(json!({"a.b": "real", "a__dot__b": "forged"}))["a__dot__b"], "real");
        assert_eq!(seen(json!({"a__dot__b": "forged"})), json!({}));
    }

    #[test]
    fn nested_escaped_claims_are_copied_a_bounded_number_of_times() {
        let claims = (0..16).fold(json!("leaf"), |inner, _| json!({"a.b": inner}));
        let seen = view_of("claims.a__dot__b", &claims, MAX_NESTED_COPIES).to_string();
        assert_eq!(seen.matches("leaf").count(), 1_usize << MAX_NESTED_COPIES);
    }
}
