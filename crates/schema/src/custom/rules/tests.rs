#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;
use tricorn_meta::FieldError;

fn with_rules(mut schema: Value, rules: Value) -> Value {
    schema[VALIDATIONS] = rules;
    schema
}

fn number(rule: Value) -> Value {
    with_rules(json!({"type": "integer"}), json!([rule]))
}

fn root(spec: &Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

/// The errors and the warnings for an object with this `spec`, each joined into one text.
fn validate(spec_schema: &Value, new: Value, old: Option<Value>) -> (String, String) {
    let (schema, object) = (root(spec_schema), |spec| json!({"metadata": {"name": "a"}, "spec": spec}));
    let outcome = Rules::compile(&schema).unwrap().validate(&schema, &object(new), old.map(object).as_ref());
    let text = |errors: Vec<FieldError>| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("|");
    (text(outcome.errors), text(outcome.ratcheted))
}

#[test]
fn only_subtrees_with_rules_are_kept() {
    let plain = json!({"type": "object", "properties": {"a": {"type": "string"}}});
    assert!(Rules::compile(&plain).is_none() && !has_rules(&plain));
    let schema = json!({"type": "object", "properties": {"plain": plain, "checked": number(json!({"rule": "self > 0"}))}});
    let rules = Rules::compile(&schema).unwrap();
    assert!(has_rules(&schema) && rules.properties.iter().map(|(name, _)| name).eq(["checked"]));
}

#[test]
fn failures_use_the_message_reason_and_field_path() {
    for (rule, expected) in [
        (json!({}), "spec: Invalid value: 0: failed rule: self > 0"),
        (json!({"message": " static "}), "spec: Invalid value: 0: static"),
        (json!({"message": "static", "messageExpression": "'is ' + string(self)"}), "spec: Invalid value: 0: is 0"),
        (json!({"message": "static", "messageExpression": "string(1 / self)"}), "spec: Invalid value: 0: static"),
        (json!({"message": "static", "messageExpression": "'a\\nb'"}), "spec: Invalid value: 0: static"),
        (json!({"message": "no", "reason": "FieldValueForbidden"}), "spec: Forbidden: no"),
        (json!({"reason": "FieldValueDuplicate"}), "spec: Duplicate value: 0"),
    ] {
        let mut rule = rule;
        rule["rule"] = json!("self > 0");
        assert_eq!(validate(&number(rule), json!(0), None).0, expected);
    }
    let object = json!({"type": "object", "properties": {"a": {"type": "integer"}}});
    let schema = with_rules(object, json!([{"rule": "has(self.a)", "fieldPath": ".a"}, {"rule": "self.a > 0"}]));
    let expected =
        "spec.a: Invalid value: failed rule: has(self.a)|spec: Invalid value: \"object\": no such key: a evaluating rule: self.a > 0";
    assert_eq!(validate(&schema, json!({}), None).0, expected);
}

#[test]
fn transition_rules_need_an_old_value_unless_it_is_optional() {
    let required = number(json!({"rule": "self > oldSelf"}));
    let optional = number(json!({"rule": "self > oldSelf.orValue(5)", "optionalOldSelf": true}));
    for (old, accepted) in [(None, [true, false]), (Some(0), [true, true]), (Some(1), [false, false])] {
        assert_eq!([&required, &optional].map(|schema| validate(schema, json!(1), old.map(Value::from)).0.is_empty()), accepted, "{old:?}");
    }
}

#[test]
fn map_list_items_are_correlated_by_key() {
    let size = with_rules(
        json!({"type": "integer"}),
        json!([{"rule": "self > 0", "message": "empty"}, {"rule": "self >= oldSelf", "message": "shrunk"}]),
    );
    let items = json!({"type": "object", "properties": {"name": {"type": "string"}, "size": size}});
    let schema = json!({"type": "array", "items": items, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]});
    let old = json!([{"name": "a", "size": 0}, {"name": "b", "size": 2}]);
    let new = json!([{"name": "b", "size": 1}, {"name": "a", "size": 0}, {"name": "c", "size": 0}]);
    let (errors, warnings) = validate(&schema, new, Some(old));
    assert_eq!(errors, "spec[0].size: Invalid value: 1: shrunk|spec[2].size: Invalid value: 0: empty");
    assert_eq!(warnings, "spec[1].size: Invalid value: 0: empty");
}

#[test]
fn items_of_an_atomic_list_ratchet_only_if_the_whole_list_is_unchanged() {
    let schema = json!({"type": "array", "items": number(json!({"rule": "self > 0", "message": "empty"}))});
    let failure = "spec[0]: Invalid value: 0: empty".to_owned();
    assert_eq!(validate(&schema, json!([0, 1]), Some(json!([0, 1]))), (String::new(), failure.clone()));
    assert_eq!(validate(&schema, json!([0, 2]), Some(json!([0, 1]))), (failure, String::new()));
}

#[test]
fn evaluation_stops_at_the_call_limit_and_at_the_budget() {
    let rule = json!({"rule": "self.all(a, self.all(b, a == b))", "message": "equal"});
    let schema = with_rules(json!({"type": "array", "items": {"type": "integer"}}), json!(vec![rule; 15]));
    let call_limit = "spec: Invalid value: \"array\": 'operation cancelled: actual cost limit exceeded': no further validation rules will \
                      be run due to call cost exceeds limit for rule: equal";
    assert_eq!(validate(&schema, json!(vec![1; 1000]), None).0, call_limit);
    let budget =
        "spec: Invalid value: \"array\": validation failed due to running out of cost budget, no further validation rules will be run";
    assert_eq!(validate(&schema, json!(vec![1; 350]), None).0, budget);

    let (schema, object) = (root(&schema), |length| json!({"spec": vec![1; length]}));
    let rules = Rules::compile(&schema).unwrap();
    assert_eq!([5, 100].map(|length| rules.validate_if_quick(&schema, &object(length), None).is_some()), [true, false]);
}

#[test]
fn rules_that_cannot_run_refuse_even_unchanged_values() {
    for (schema, expected) in [
        (number(json!({"rule": "wrong"})), "rule compile error: compilation failed"),
        (with_rules(json!({"x-kubernetes-preserve-unknown-fields": true}), json!([{"rule": "true"}])), "failed to convert to declType"),
        (json!({"type": "integer", "allOf": [with_rules(json!({}), json!([{"rule": "true"}]))]}), IN_COMBINATOR),
    ] {
        let (errors, _) = validate(&schema, json!(1), Some(json!(1)));
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn errors_are_bounded_in_number_and_size() {
    let schema = root(&json!({"type": "array", "items": number(json!({"rule": "false", "message": "x".repeat(100_000)}))}));
    let errors = Rules::compile(&schema).unwrap().validate(&schema, &json!({"spec": vec![0; 5000]}), None).errors;
    assert!(errors.len() == FieldError::MAX_REPORTED && errors.iter().all(|error| error.detail.len() < 20_000));
}

#[test]
fn only_errors_of_type_and_size_block_rules() {
    let path = &FieldPath::new("spec");
    assert!(skipped_rules_error(&[FieldError::invalid(path, 1, "too small")]).is_none());
    assert!(skipped_rules_error(&[FieldError::too_many(path, 2, 1)]).is_some());
}
