//! The CEL environment of admission policies and match conditions: which variables an expression sees, and which type it must have.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use serde_json::Value;
use tricorn_cel::library::authz;
use tricorn_cel::{Checked, CompileError, Env, Program, Schema, Type};

/// What an expression is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// An entry of `matchConditions`. It cannot use `variables`.
    MatchCondition,
    /// An entry of `variables`.
    Variable,
    /// A validation's `expression`.
    Validation,
    /// A validation's `messageExpression`. It cannot use `authorizer`.
    Message,
    /// An audit annotation's `valueExpression`.
    AuditAnnotation,
    /// A mutation that returns an `Object`.
    ApplyConfiguration,
    /// A mutation that returns a list of `JSONPatch`.
    JsonPatch,
}

impl Usage {
    /// The types that the expression may have; none if any will do.
    fn result_types(self) -> Vec<Type> {
        match self {
            Self::Variable => Vec::new(),
            Self::MatchCondition | Self::Validation => vec![Type::Bool],
            Self::Message => vec![Type::String],
            Self::AuditAnnotation => vec![Type::String, Type::Null],
            Self::ApplyConfiguration => vec![Type::object("Object", [])],
            Self::JsonPatch => vec![Type::list(Type::object("JSONPatch", []))],
        }
    }
}

/// The variables that every expression sees.
static COMMON: LazyLock<Env> = LazyLock::new(|| {
    Env::new()
        .variable("object", Type::Dyn)
        .variable("oldObject", Type::Dyn)
        .variable("request", request_type())
        .variable("namespaceObject", namespace_type())
});

/// Compiles the expressions of one policy or webhook, in the order of its `variables`.
pub struct Compiler {
    env: Env,
    /// The types of the variables so far. `None` if `variables` is not declared at all.
    variables: Option<HashMap<String, Type>>,
}

impl Compiler {
    /// A compiler for the match conditions of a webhook.
    pub fn for_webhook() -> Self {
        Self { env: COMMON.clone(), variables: None }
    }

    /// A compiler for the `spec` of a validating or mutating policy.
    pub fn for_policy(spec: &Value) -> Self {
        let env = if spec["paramKind"].is_null() { COMMON.clone() } else { COMMON.clone().variable("params", Type::Dyn) };
        let has_variables = ["variables", "mutations"].iter().any(|field| !tricorn_meta::json::list(spec, field).is_empty());
        Self { env, variables: has_variables.then(HashMap::new) }
    }

    /// Gives a variable such as `object` the type of a kind, whose `schema` has no references.
    #[must_use]
    pub fn with_kind(mut self, variables: &[&str], kind: &str, schema: &Value) -> Self {
        if let Some(ty) = Schema::from_openapi(schema, true).to_type(kind) {
            self.env = variables.iter().fold(self.env, |env, name| env.variable(name, ty.clone()));
        }
        self
    }

    /// Parses and type-checks an expression, whatever its own type is.
    pub fn check(&self, usage: Usage, source: &str) -> Result<Checked, CompileError> {
        let mut env = self.env.clone();
        if usage != Usage::Message {
            env = env.variable("authorizer", authz::authorizer_type()).variable("authorizer.requestResource", authz::resource_check_type());
        }
        if matches!(usage, Usage::ApplyConfiguration | Usage::JsonPatch) {
            env = env.with_mutation_types();
        }
        if let Some(variables) = self.variables.as_ref().filter(|_| usage != Usage::MatchCondition) {
            // Declaring every variable for every expression would take quadratic time.
            let words = source.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            let mentioned: BTreeMap<&str, Type> = words.filter_map(|word| Some((word, variables.get(word)?.clone()))).collect();
            env = env.variable("variables", Type::object("kubernetes.variables", mentioned));
        }
        env.check(source)
    }

    /// Compiles an expression. The error is upstream's.
    pub fn compile(&self, usage: Usage, source: &str) -> Result<Program, String> {
        let checked = self.check(usage, source).map_err(|error| format!("compilation failed: {error}"))?;
        let (wanted, got) = (usage.result_types(), checked.result_type());
        if wanted.is_empty() || wanted.contains(got) {
            return checked.program().map_err(|error| format!("program instantiation failed: {error}"));
        }
        let names = wanted.iter().map(Type::name).collect::<Vec<_>>().join(" ");
        let names = if wanted.len() == 1 { names } else { format!("one of [{names}]") };
        Err(format!("must evaluate to {names} but got {}", got.name()))
    }

    /// Compiles a variable, and declares it for later expressions even if it does not compile.
    pub fn add_variable(&mut self, name: &str, source: &str) -> Result<Program, String> {
        let program = self.compile(Usage::Variable, source);
        let ty = program.as_ref().map_or(Type::Dyn, |program| program.result_type().to_variable_type());
        self.variables.get_or_insert_default().insert(name.to_owned(), ty);
        program
    }
}

/// An object type with some string fields and some others.
fn object<const N: usize>(name: &str, strings: &[&'static str], others: [(&'static str, Type); N]) -> Type {
    Type::object(&format!("kubernetes.{name}"), strings.iter().map(|field| (*field, Type::String)).chain(others))
}

fn request_type() -> Type {
    let kind = object("GroupVersionKind", &["group", "version", "kind"], []);
    let resource = object("GroupVersionResource", &["group", "version", "resource"], []);
    let texts = Type::list(Type::String);
    let user = object("UserInfo", &["username", "uid"], [("groups", texts.clone()), ("extra", Type::map(Type::String, texts))]);
    let others = [
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", user),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    object("AdmissionRequest", &["subResource", "requestSubResource", "name", "namespace", "operation"], others)
}

fn namespace_type() -> Type {
    let (texts, labels) = (Type::list(Type::String), Type::map(Type::String, Type::String));
    let others = [
        ("labels", labels.clone()),
        ("annotations", labels),
        ("creationTimestamp", Type::Timestamp),
        ("deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        ("finalizers", texts.clone()),
    ];
    // Upstream declares `UID`, although the object has `uid`.
    let metadata = object("NamespaceMetadata", &["name", "generateName", "namespace", "UID", "resourceVersion"], others);
    let spec = object("NamespaceSpec", &[], [("finalizers", texts)]);
    let condition = object("NamespaceCondition", &["status", "type", "message", "reason"], [("lastTransitionTime", Type::Timestamp)]);
    let status = object("NamespaceStatus", &["phase"], [("conditions", Type::list(condition))]);
    object("Namespace", &[], [("metadata", metadata), ("spec", spec), ("status", status)])
}
