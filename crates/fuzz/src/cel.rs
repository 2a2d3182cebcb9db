//! The fuzz target for CEL: an expression is checked, estimated and evaluated.

use std::hint::black_box;
use std::sync::{Arc, LazyLock};

use anyhow::Result;
use serde_json::{Value as Json, json};
use tricorn_cel::{Activation, Env, Schema, Type, Value};

/// Lower than the server's, so that an expensive input does not slow the search.
const COST_LIMIT: u64 = 10_000;

static OBJECT: LazyLock<Json> =
    LazyLock::new(|| json!({"name": "héllo", "tags": ["a", "b"], "sizes": {"a": 1}, "at": "2026-01-01T00:00:00Z"}));
static SCHEMA: LazyLock<Arc<Schema>> = LazyLock::new(|| {
    let properties = json!({
        "name": {"type": "string", "maxLength": 10},
        "tags": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
        "sizes": {"type": "object", "additionalProperties": {"type": "integer"}},
        "at": {"type": "string", "format": "date-time"},
    });
    Schema::from_openapi(&json!({"type": "object", "properties": properties}), true)
});

/// Expressions that use each kind of syntax, and most libraries.
pub fn seeds() -> Result<Vec<Vec<u8>>> {
    let expressions = [
        "1 + 2 * -3 < 4.5 || !has(self.name) ? 1u : 0xFFu",
        "self.tags.all(a, (self.tags + ['c']).exists_one(b, a == b))",
        "self.sizes.transformMap(k, v, v > 0, [v].map(x, x % 2))",
        "object.?sizes[?'a'].optMap(x, x + 1).orValue(0) in [1, 2]",
        "(self.at + duration('1h30m')).getHours('Europe/Paris')",
        r"self.name.matches(r'^h\pL+$') && b'\xff' != bytes(self.name)",
        "'%s %.2f'.format([self.name.substring(1, 3).split(''), 1.5])",
        "lists.range(5).sortBy(x, -x).slice(1, 3).sum()",
        "cidr('10.0.0.0/8').containsIP(ip('10.1.2.3')) && url('https://a:1/b?c=d').getPort() == '1'",
        "quantity('1.5Gi').add(1).isLessThan(quantity('2e9')) && semver('1.2.3-a').major() == 1",
        "Object{spec: Object.spec{?a: object.?name, b: {'c': [null]}}}",
    ];
    Ok(expressions.map(|source| source.as_bytes().to_vec()).to_vec())
}

/// Accepts an expression that compiles and has a result.
pub fn read(bytes: &[u8]) -> bool {
    let (Ok(source), Some(ty)) = (str::from_utf8(bytes), SCHEMA.to_type("Self")) else { return false };
    let env = Env::new().with_mutation_types().variable("self", ty).variable("object", Type::Dyn);
    let Ok(checked) = env.check(source) else { return false };
    black_box(checked.estimate_cost(Some(&SCHEMA)));
    let Ok(program) = checked.program() else { return false };
    let mut activation = Activation::new();
    activation.bind_result("self", Value::typed(&OBJECT, &SCHEMA)).bind("object", Value::json(&OBJECT));
    let result = program.eval_with_limit(&activation, COST_LIMIT).result;
    result.inspect(|value| drop(black_box((value.to_string(), value.to_json())))).is_ok()
}
