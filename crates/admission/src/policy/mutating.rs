//! What a MutatingAdmissionPolicy decides: the object after each of its mutations.

use serde_json::Value;
use tricorn_cel::RUNTIME_BUDGET;
use tricorn_meta::json::{list, text};
use tricorn_meta::{Reason, Status};
use tricorn_patch::{MAX_JSON_PATCH_OPERATIONS, json_patched, merge_configuration};
use tricorn_schema::SchemaNode;
use tricorn_schema::admission_cel::Usage;

use super::{Denial, Policy, PolicyInput, with_causes};
use crate::AdmissionAttributes;
use crate::expression::{Bindings, Expression, Interrupt, OUT_OF_BUDGET, Session};

/// No mutation may leave a larger object. Otherwise a series of them could grow it without bound.
const MAX_OBJECT_BYTES: usize = 4 << 20;

/// The rules of a mutating policy.
pub struct Mutations {
    mutations: Vec<Mutation>,
    is_reinvoked: bool,
}

/// One entry of a policy's `mutations`.
pub struct Mutation {
    usage: Usage,
    expression: Expression,
}

impl Mutation {
    /// Whether it is a JSON patch. Unlike an apply configuration, that is not checked against the schema.
    pub fn is_json_patch(&self) -> bool {
        self.usage == Usage::JsonPatch
    }
}

impl Policy<Mutations> {
    /// Compiles a MutatingAdmissionPolicy.
    pub fn mutating(policy: &Value) -> Self {
        Self::new(policy, |spec, compiler, scope| {
            let compile = |mutation: &Value| {
                let (usage, path) = match text(mutation, "patchType") {
                    "JSONPatch" => (Usage::JsonPatch, "jsonPatch.expression"),
                    _ => (Usage::ApplyConfiguration, "applyConfiguration.expression"),
                };
                Mutation { usage, expression: scope.compile(compiler, usage, text(mutation, path)) }
            };
            let mutations = list(spec, "mutations").iter().map(compile).collect();
            Mutations { mutations, is_reinvoked: spec["reinvocationPolicy"] == "IfNeeded" }
        })
    }

    /// The mutations, in order. Each sees the result of those before it.
    pub fn mutations(&self) -> &[Mutation] {
        &self.rules.mutations
    }

    /// Whether `reinvocationPolicy` is `IfNeeded`.
    pub fn is_reinvoked(&self) -> bool {
        self.rules.is_reinvoked
    }

    /// Returns the request's object with `mutation` applied. `schema` describes that object.
    pub fn mutate(
        &self,
        mutation: &Mutation,
        input: PolicyInput<'_>,
        schema: SchemaNode<'_>,
        session: &mut Session,
    ) -> Result<Result<Value, String>, Interrupt> {
        let bindings = Bindings::new(&self.scope, input.request, input.params, input.namespace, session);
        let patch = bindings.evaluate([&mutation.expression], &mut { RUNTIME_BUDGET }, session)?.and_then(|mut results| results.pop());
        let object = input.request.object.unwrap_or(&Value::Null);
        let patched = match patch.unwrap_or_else(|| Err(OUT_OF_BUDGET.to_owned())) {
            Ok(patch) if mutation.is_json_patch() => apply_json_patch(object, &patch),
            Ok(patch) => apply_configuration(schema, object, &patch),
            Err(error) => Err(error),
        };
        Ok(patched.and_then(|patched| match patched.to_string().len() {
            ..=MAX_OBJECT_BYTES => Ok(patched),
            bytes => Err(format!("the mutated object has {bytes} bytes, more than the limit of {MAX_OBJECT_BYTES}")),
        }))
    }
}

/// Checks that each `Object.a.b{}` in `value` is at the field `a.b`.
fn check_type_names(value: &tricorn_cel::Value<'_>) -> Result<(), String> {
    let tricorn_cel::Value::Object(object) = value else { return Ok(()) };
    object.check_type_names().map_err(|error| format!("type mismatch: {error}"))
}

fn apply_configuration(schema: SchemaNode<'_>, object: &Value, patch: &tricorn_cel::Value<'_>) -> Result<Value, String> {
    check_type_names(patch)?;
    let mut configuration = patch.to_json().map_err(|error| format!("invalid return type: {error}"))?;
    let Some(fields) = configuration.as_object_mut() else {
        return Err(format!("unsupported return type from ApplyConfiguration expression: {}", patch.type_name()));
    };
    // A configuration cannot change the kind.
    fields.retain(|field, _| !matches!(field.as_str(), "apiVersion" | "kind"));
    merge_configuration(schema, object, &configuration).map_err(|error| format!("error applying patch: {error}"))
}

fn apply_json_patch(object: &Value, patch: &tricorn_cel::Value<'_>) -> Result<Value, String> {
    const MISMATCH: &str = "type mismatch: JSONPatchType.expression should evaluate to array";
    let items = patch.as_list().map_err(|_| MISMATCH)?;
    if items.len() > MAX_JSON_PATCH_OPERATIONS {
        return Err(format!("JSON Patch: {} operations are more than the limit of {MAX_JSON_PATCH_OPERATIONS}", items.len()));
    }
    for item in items.iter() {
        match item {
            Ok(tricorn_cel::Value::Object(operation)) if &*operation.type_name == "JSONPatch" => {
                operation.field("value").map_or(Ok(()), check_type_names)?;
            }
            _ => return Err(format!("{MISMATCH} of JSONPatch")),
        }
    }
    let unfit = |error| format!("JSONPath valueExpression evaluated to a type that could not marshal to JSON: {error}");
    let operations = patch.to_json().map_err(unfit)?;
    match json_patched(object, operations.as_array().ok_or(MISMATCH)?) {
        // A failed test is how a patch says that it does not apply.
        Err(error) if error.is_failed_test() => Ok(object.clone()),
        patched => patched.map_err(|error| format!("JSON Patch: {error}")),
    }
}

/// The response to a request for which mutating policies have failed, if any have.
pub fn mutation_denied(request: &AdmissionAttributes<'_>, denials: &[Denial<'_>]) -> Option<Status> {
    let describe = |Denial { policy, binding, message, .. }: &Denial<'_>| match binding {
        Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request: {message}"),
        None => format!("policy {policy:?} denied request: {message}"),
    };
    let first = denials.first()?;
    // As upstream, the code is 403 whatever the reason is.
    let reason = first.reason.unwrap_or(Reason::Forbidden);
    Some(with_causes(&request.forbidden(""), 403, reason, &describe(first), denials.iter().map(describe)))
}
