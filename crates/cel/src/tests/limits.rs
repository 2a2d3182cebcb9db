//! No expression may overflow the stack, or take unbounded time or memory.

use serde_json::json;

use super::{evaluate, evaluate_lazily};
use crate::{Activation, Env, Error, PER_CALL_LIMIT, Type, Value};

/// Less than a worker thread's 2 MiB, since the server's own frames lie below an expression's.
const STACK_BYTES: usize = 1280 << 10;

fn on_a_small_stack(test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

fn nested(open: &str, inner: &str, close: &str, levels: usize) -> String {
    [&open.repeat(levels), inner, &close.repeat(levels)].concat()
}

#[track_caller]
fn assert_fails(source: &str, expected: &str) {
    let error = evaluate(source, &json!([1])).expect_err(source);
    assert!(error.contains(expected), "{error:.200}");
}

#[test]
fn the_deepest_expressions_fit_the_stack_and_deeper_ones_are_refused() {
    on_a_small_stack(|| {
        for (open, inner, close, levels) in [
            ("dyn(", "object", ")", 245),
            ("object + (", "object", ")", 245),
            ("", "object", " + object", 245),
            ("", "object", ".map(x, x)", 245),
            ("object.all(x, ", "true", ")", 120),
            ("false ? 1 : ", "2", "", 245),
            ("size([", "object", "])", 120),
        ] {
            evaluate(&nested(open, inner, close, levels), &json!([1])).unwrap();
            assert_fails(&nested(open, inner, close, 1000), "max recursion depth exceeded");
        }
        assert_fails(&"true || 1 + -[".repeat(245), "Syntax error");
        assert_fails(&nested("{1: ", "object", "}", 245), "memory limit exceeded");
    });
}

#[test]
fn a_long_expression_is_refused() {
    assert_fails(&" ".repeat(100_001), "expression code point size exceeds limit: size: 100001, limit 100000");
}

#[test]
fn expressions_whose_trees_or_types_double_at_each_step_are_refused() {
    assert_fails(&nested("", "object.?a", ".optMap(x, x)", 40), "too many chained calls of optMap()");
    assert_fails(&nested("", "object", ".map(x, {x: x})", 40), "nested too deeply");
}

#[test]
fn values_that_double_at_each_step_are_stopped() {
    let long = format!("[lists.range(10000).map(x, '{}').join()]", "a".repeat(100));
    assert_fails(&nested("", &long, ".map(x, dyn(x) + dyn(x))", 40), "memory limit exceeded");
    // The halves are shared, so only writing it out is expensive.
    assert_fails(&nested("", "object", ".map(x, dyn([x, x]))", 60), "memory limit exceeded");
}

#[test]
fn work_that_costs_little_is_still_bounded() {
    let object = json!("a".repeat(1_000_000));
    let doubled = nested("", "[1]", ".map(x, dyn([x, x]))", 60);
    let run = |source: &str, limit| {
        let program = Env::new().variable("object", Type::Dyn).compile(source).unwrap();
        let mut activation = Activation::new();
        activation.bind("object", Value::json(&object));
        let evaluation = program.eval_with_limit(&activation, limit);
        (evaluation.result.err(), evaluation.cost)
    };
    let scans = "lists.range(100).all(x, size(object) > 0)";
    for source in [&format!("[{doubled}].all(x, x == x)"), scans, "lists.range(2000000)"] {
        let (error, cost) = run(source, 20_000);
        assert!(error == Some(Error::cost_limit()) && cost > 20_000, "{source}");
    }
    let (error, cost) = run(scans, PER_CALL_LIMIT);
    assert!(error.is_none() && cost > 50_000, "{cost}");
}

#[test]
fn the_cost_limit_cannot_be_absorbed() {
    let source = "lists.range(1000).all(x, lists.range(1000).all(y, true)) || true";
    assert_fails(source, "operation cancelled: actual cost limit exceeded");
}

#[test]
fn chains_and_cycles_of_lazy_fields_fit_the_stack() {
    on_a_small_stack(|| {
        let is_refused = |sources: Vec<String>| {
            let result = evaluate_lazily(&sources, "variables.v0", PER_CALL_LIMIT).0;
            result.is_err_and(|error: Error| error.is_abort() && error.message().contains("through too many other variables"))
        };
        let chain = |length: usize| (1..length).map(|next| format!("variables.v{next}")).chain(["1".to_owned()]).collect();
        assert!(!is_refused(chain(100)) && is_refused(chain(200)));
        assert!(is_refused(vec!["variables.v0".to_owned()]));
        assert!(is_refused(vec![nested("dyn(", "variables.v0", ")", 240)]));
        assert!(is_refused(vec![nested("[1].all(x, ", "variables.v0", ")", 118)]));
        assert!(is_refused(vec![nested("[", "variables.v0", "]", 240)]));
    });
}
