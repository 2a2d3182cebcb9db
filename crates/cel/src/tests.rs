//! Tests of the language as a whole. Those of the libraries are in `library`.

mod limits;
mod model;

use serde_json::{Value as Json, json};

use crate::{Activation, Env, Error, LazyField, PER_CALL_LIMIT, Schema, Type, Value};

/// Evaluates an expression whose variable `object` has no schema, and converts the result.
fn evaluate(source: &str, object: &Json) -> Result<Json, String> {
    let program = Env::new().with_mutation_types().variable("object", Type::Dyn).compile(source).map_err(|error| error.to_string())?;
    let mut activation = Activation::new();
    activation.bind("object", Value::json(object));
    program.eval(&activation).result.and_then(|value| value.to_json()).map_err(|error| error.to_string())
}

/// What becomes of a rule, in the format of `kubernetes.txt`.
fn describe(source: &str, schema: &std::sync::Arc<Schema>, object: &Json) -> String {
    let ty = schema.to_type("selfType").unwrap();
    let checked = match Env::new().variable("self", ty.clone()).variable("oldSelf", ty).check(source) {
        Ok(checked) => checked,
        Err(error) => return error.to_string(),
    };
    let program = match checked.program() {
        Ok(program) => program,
        Err(error) => return format!("no program: {error}"),
    };
    let mut activation = Activation::new();
    activation.bind_result("self", Value::typed(object, schema)).bind_result("oldSelf", Value::typed(object, schema));
    let (estimate, evaluation) = (checked.estimate_cost(Some(schema)), program.eval(&activation));
    let result = evaluation.result.map_or_else(|error| format!("error: {error}"), |value| value.to_string());
    format!("{}, estimate {} to {}, cost {}: {result}", checked.result_type().name(), estimate.min, estimate.max, evaluation.cost)
}

/// `kubernetes.txt` has the answers of Kubernetes 1.36's CEL environment: each expression, and indented below it the outcome.
#[test]
fn results_errors_and_costs_are_those_of_kubernetes() {
    let fixture: Json = serde_json::from_str(include_str!("tests/object.json")).unwrap();
    let schema = Schema::from_openapi(&fixture["schema"], false);
    let mut lines = include_str!("tests/kubernetes.txt").lines().peekable();
    while let Some(source) = lines.next() {
        let expected: Vec<&str> = std::iter::from_fn(|| lines.next_if(|line| line.starts_with("    "))).map(|line| &line[4..]).collect();
        assert_eq!(describe(&source.replace('↵', "\n"), &schema, &fixture["object"]), expected.join("\n"), "{source}");
    }
}

#[test]
fn json_without_a_schema_is_read_as_it_is() {
    let object = json!({"a-b": 2, "half": 0.5, "none": null, "list": [1, "a"]});
    let source =
        "[dyn(object['a-b'] / 2), dyn(object.half * 3.0), dyn(has(object.none)), object.none, object.list[1], object.?b.c.orValue(dyn(7))]";
    assert_eq!(evaluate(source, &object), Ok(json!([1, 1.5, true, null, "a", 7])));
    assert_eq!(evaluate("object.b.c", &object), Err("no such key: b".to_owned()));
}

#[test]
fn a_set_differs_from_a_list_that_repeats_one_of_its_items() {
    let schema = Schema::from_openapi(&json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}), false);
    assert!(describe("self == ['b', 'a'] && self != ['a', 'a']", &schema, &json!(["a", "b"])).ends_with(": true"));
}

#[test]
fn data_that_does_not_fit_its_schema_fails_when_it_is_read() {
    let schema = Schema::from_openapi(&json!({"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}}}), true);
    let object = json!({"a": "x", "b": 1, "kind": "Thing", "metadata": {"name": "n", "labels": {}}});
    assert!(describe("self.a", &schema, &object).ends_with("error: invalid data, expected int, got string"));
    assert!(describe("self.kind + self.metadata.name + string(self.b)", &schema, &object).ends_with(": Thingn1"));
    assert_eq!(schema.property("metadata").unwrap().property("name").unwrap().max_size(), 253 * 4);
    assert!(describe("self.metadata.labels", &schema, &object).contains("undefined field 'labels'"));
}

#[test]
fn struct_literals_convert_to_json() {
    let object = json!({"replicas": 2});
    let source = "Object{spec: Object.spec{replicas: object.replicas + 1, ?paused: object.?paused, data: {'a': b'a'}}}";
    assert_eq!(evaluate(source, &object), Ok(json!({"spec": {"replicas": 3, "data": {"a": "YQ=="}}})));
    assert_eq!(
        evaluate("[JSONPatch{op: 'add', path: '/a', value: null}]", &object),
        Ok(json!([{"op": "add", "path": "/a", "value": null}]))
    );
    assert!(
        evaluate("JSONPatch{op: 1}", &object).unwrap_err().contains("expected type of field 'op' is 'string' but provided type is 'int'")
    );
    assert_eq!(evaluate("JSONPatch{op: object.replicas}", &object), Err("unexpected type int64 for JSONPatchType 'op' field".to_owned()));
    assert!(Env::new().check("Object{}").is_err());
}

#[test]
fn nested_objects_must_be_named_for_their_paths() {
    let check = |source| {
        let program = Env::new().with_mutation_types().compile(source).unwrap();
        let Ok(Value::Object(object)) = program.eval(&Activation::new()).result else { panic!("{source} is no object") };
        object.check_type_names()
    };
    assert_eq!(check("Object{spec: Object.spec{ports: [Object.spec.ports{}]}}"), Ok(()));
    assert!(
        check("Object{spec: [Object.status{}]}")
            .unwrap_err()
            .starts_with(r#"unexpected type name "Object.status", expected "Object.spec""#)
    );
}

#[test]
fn a_checked_expression_tells_what_it_reads() {
    let check = |source| Env::new().variable("claims", Type::Dyn).variable("other", Type::Dyn).check(source).unwrap();
    let selective = check("has(claims.a) && claims.?b.hasValue() && claims['c'] == 1");
    assert_eq!(selective.selected_fields("claims"), Some(vec!["a", "b", "c"]));
    assert!(selective.selects_field("claims", "b") && !selective.selects_field("claims", "c") && !selective.uses_variable("other"));
    assert_eq!(check("claims.a == claims").selected_fields("claims"), None);
    assert!(!check("[1].all(other, other > 0)").program().unwrap().uses_variable("other"));
}

/// An environment with the lazy fields `v0`, `v1` and so on.
fn with_lazy_fields(sources: &[String]) -> (Env, Vec<LazyField>) {
    let env = Env::new().variable("variables", Type::Dyn);
    let field = |(number, source): (usize, &String)| LazyField {
        name: format!("v{number}"),
        program: env.compile(source).map_err(|_| "a mistake".to_owned()),
    };
    let fields = sources.iter().enumerate().map(field).collect();
    (env, fields)
}

/// The result of an expression over lazy fields, and what those cost.
fn evaluate_lazily(sources: &[String], source: &str, limit: u64) -> (Result<Json, Error>, u64) {
    let (env, fields) = with_lazy_fields(sources);
    let program = env.compile(source).unwrap();
    let mut activation = Activation::new();
    activation.bind_lazy("variables", &fields);
    (program.eval_with_limit(&activation, limit).result.and_then(|value| value.to_json()), activation.take_lazy_cost())
}

#[test]
fn a_lazy_field_is_computed_once_and_only_if_it_is_read() {
    let sources = ["1 + 1", "variables.v0 * 2", "1 / 0", "+"].map(String::from);
    let run = |source| evaluate_lazily(&sources, source, PER_CALL_LIMIT);
    assert_eq!(run("variables.v1 + variables.v1 + variables.v0"), (Ok(json!(10)), 4));
    assert_eq!(run("variables.v2").0, Err(Error::new(r#"composited variable "v2" fails to evaluate: division by zero"#)));
    assert_eq!(run("variables.v3").0, Err(Error::new(r#"composited variable "v3" fails to compile: a mistake"#)));
    assert_eq!(run("variables.v4").0, Err(Error::new("no such key: v4")));
}

#[test]
fn a_lazy_field_over_a_trial_limit_ends_the_evaluation() {
    let sources = ["lists.range(100).all(x, x >= 0)".to_owned()];
    assert_eq!(evaluate_lazily(&sources, "variables.v0 || true", 200).0, Err(Error::cost_limit()));
}
