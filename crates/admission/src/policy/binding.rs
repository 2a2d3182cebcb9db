//! The binding of a policy: which requests and params it applies the policy to, and what a violation leads to.

use serde_json::Value;
use tricorn_meta::LabelSelector;
use tricorn_meta::json::{list, text};

use crate::Matcher;

/// What is done about a violation of a validating policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing, because it is an error and the failure policy is `Ignore`.
    Allow,
    /// The request is rejected.
    Deny,
    /// The client gets a warning.
    Warn,
    /// The audit event gets an annotation.
    Audit,
}

impl Action {
    /// The name in `validationActions`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "Allow",
            Self::Deny => "Deny",
            Self::Warn => "Warn",
            Self::Audit => "Audit",
        }
    }
}

/// A compiled binding of either kind.
pub struct Binding {
    /// `metadata.name`.
    pub name: String,
    /// `policyName`.
    pub policy: String,
    /// `matchResources`, which narrow the policy's constraints.
    pub matcher: Option<Matcher>,
    pub(super) actions: Vec<Action>,
    param_ref: Option<ParamRef>,
}

struct ParamRef {
    namespace: String,
    selection: Result<ParamSelection, String>,
    is_required: bool,
}

/// How a binding names its params.
#[derive(Debug)]
pub enum ParamSelection {
    /// One object.
    Name(String),
    /// All objects with these labels.
    Labels(LabelSelector),
}

/// Where the params of one request are.
#[derive(Debug)]
pub struct ParamQuery<'a> {
    /// Empty for a cluster-scoped kind.
    pub namespace: &'a str,
    /// Which objects.
    pub selection: &'a ParamSelection,
    is_required: bool,
}

impl ParamQuery<'_> {
    /// Applies `parameterNotFoundAction` to the objects that were found.
    pub fn check<T>(&self, found: Vec<T>) -> Result<Vec<T>, String> {
        if found.is_empty() && self.is_required {
            return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
        }
        Ok(found)
    }
}

impl Binding {
    /// Compiles a ValidatingAdmissionPolicyBinding or a MutatingAdmissionPolicyBinding.
    pub fn compile(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let field = |name: &str| spec.get(name).filter(|value| value.is_object());
        let action =
            |name: &Value| [Action::Warn, Action::Audit].into_iter().find(|action| name == action.as_str()).unwrap_or(Action::Deny);
        let param_ref = |reference: &Value| ParamRef {
            namespace: text(reference, "namespace").to_owned(),
            selection: match text(reference, "name") {
                "" => LabelSelector::from_json(&reference["selector"]).map(ParamSelection::Labels),
                name => Ok(ParamSelection::Name(name.to_owned())),
            },
            is_required: reference["parameterNotFoundAction"] != "Allow",
        };
        Self {
            name: text(binding, "metadata.name").to_owned(),
            policy: text(spec, "policyName").to_owned(),
            matcher: field("matchResources").map(Matcher::of_match_resources),
            actions: list(spec, "validationActions").iter().map(action).collect(),
            param_ref: field("paramRef").map(param_ref),
        }
    }

    /// Where the params are for a request in `namespace`, given whether their kind is namespaced. `None` means that `params` is null.
    pub fn param_query<'a>(&'a self, is_namespaced: bool, namespace: &'a str) -> Result<Option<ParamQuery<'a>>, String> {
        let Some(reference) = &self.param_ref else { return Ok(None) };
        let namespace = match (is_namespaced, reference.namespace.as_str(), namespace) {
            (true, "", "") => {
                return Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned());
            }
            (true, "", namespace) | (true, namespace, _) => namespace,
            (false, "", _) => "",
            (false, ..) => return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned()),
        };
        Ok(Some(ParamQuery { namespace, selection: reference.selection.as_ref()?, is_required: reference.is_required }))
    }
}
