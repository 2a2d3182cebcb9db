//! The `authorizer` variable of admission expressions, which builds access checks and passes them to the host.

use std::fmt;
use std::sync::Arc;

use tricorn_meta::names::{dns1123_label, dns1123_subdomain};
use tricorn_meta::{FieldSelector, LabelSelector};

use super::cost::costing;
use crate::estimate::TRAVERSAL_COST;
use crate::{Error, Estimate, Opaque, Overload, Run, Type, Value};

const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
const DECISION: &str = "kubernetes.authorization.Decision";

/// This allows two checks in one expression.
const CHECK_COST: u64 = 350_000;
/// Each argument is copied at a cost of 1, and may be sent to an authorization webhook.
const MAX_ARGUMENT_BYTES: usize = 16 << 10;

/// Decides access checks for an expression.
pub trait Authorizer: Send + Sync {
    /// Evaluation cannot wait. A host that has to ask a webhook returns [`Error::abort`], fetches the decision, and evaluates again.
    fn authorize(&self, check: &AccessCheck) -> Result<Decision, Error>;
}

/// What an expression asks. Parts that it did not set are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessCheck {
    /// The namespace and name of the service account to check instead of the requesting user.
    pub service_account: Option<(Arc<str>, Arc<str>)>,
    /// The API verb, or the HTTP verb for a path.
    pub verb: Arc<str>,
    /// The non-resource path. It is empty exactly if the check is about a resource.
    pub path: Arc<str>,
    /// The API group.
    pub group: Arc<str>,
    /// The plural resource name.
    pub resource: Arc<str>,
    /// The subresource.
    pub subresource: Arc<str>,
    /// The namespace.
    pub namespace: Arc<str>,
    /// The object's name.
    pub name: Arc<str>,
    /// A valid field selector. An invalid one is dropped, which widens the check.
    pub field_selector: Arc<str>,
    /// A valid label selector. An invalid one is dropped, which widens the check.
    pub label_selector: Arc<str>,
}

/// The answer to an [`AccessCheck`].
#[derive(Clone, Debug, Default)]
pub struct Decision {
    /// Whether access is allowed.
    pub allowed: bool,
    /// The authorizer's explanation.
    pub reason: String,
    /// Why an authorizer failed, if one did.
    pub error: Option<String>,
}

/// The type of `authorizer`.
pub fn authorizer_type() -> Type {
    Type::object(AUTHORIZER, [])
}

/// The type of `authorizer.requestResource`.
pub fn resource_check_type() -> Type {
    Type::object(RESOURCE_CHECK, [])
}

/// The value of `authorizer`.
pub fn authorizer<'a>(host: Arc<dyn Authorizer>) -> Value<'a> {
    Value::opaque(Builder { type_name: AUTHORIZER, host, check: AccessCheck::default() })
}

/// The value of `authorizer.requestResource`, where `check` describes the request's resource.
pub fn resource_check<'a>(host: Arc<dyn Authorizer>, check: AccessCheck) -> Value<'a> {
    Value::opaque(Builder { type_name: RESOURCE_CHECK, host, check })
}

/// An incomplete check. Its type says which functions can follow.
#[derive(Clone)]
struct Builder {
    type_name: &'static str,
    host: Arc<dyn Authorizer>,
    check: AccessCheck,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple(self.type_name).field(&self.check).finish()
    }
}

impl Opaque for Builder {
    fn type_name(&self) -> &'static str {
        self.type_name
    }

    fn equals(&self, _: &Value<'_>) -> Result<bool, Error> {
        Err(Error::no_such_overload())
    }
}

impl Opaque for Decision {
    fn type_name(&self) -> &'static str {
        DECISION
    }

    fn equals(&self, _: &Value<'_>) -> Result<bool, Error> {
        Err(Error::no_such_overload())
    }
}

pub(super) fn overloads() -> Vec<Overload> {
    let ty = |name| Type::object(name, []);
    let step = |name, from, to, run: Run| Overload::member(name, [ty(from), Type::String], ty(to), run);
    let narrow = |name, run: Run| step(name, RESOURCE_CHECK, RESOURCE_CHECK, run);
    let selector = |name, run: Run| {
        let overload = narrow(name, run).estimate(|call| costing(selector_cost(call.args.first()?.size())));
        overload.cost(|args, _| selector_cost(Estimate::exactly(args[1].size())).max)
    };
    let check = |from| step("check", from, DECISION, check).estimate(|_| costing(Estimate::exactly(CHECK_COST))).cost(|_, _| CHECK_COST);
    let getter = |name, result, run: Run| Overload::member(name, [ty(DECISION)], result, run);
    vec![
        Overload::member("serviceAccount", [ty(AUTHORIZER), Type::String, Type::String], ty(AUTHORIZER), service_account),
        step("path", AUTHORIZER, PATH_CHECK, |args| set(not_blank("path", args)?, PATH_CHECK, |check| &mut check.path)),
        step("group", AUTHORIZER, GROUP_CHECK, |args| set(args, GROUP_CHECK, |check| &mut check.group)),
        step("resource", GROUP_CHECK, RESOURCE_CHECK, |args| {
            set(not_blank("resource", args)?, RESOURCE_CHECK, |check| &mut check.resource)
        }),
        narrow("subresource", |args| set(args, RESOURCE_CHECK, |check| &mut check.subresource)),
        narrow("namespace", |args| set(args, RESOURCE_CHECK, |check| &mut check.namespace)),
        narrow("name", |args| set(args, RESOURCE_CHECK, |check| &mut check.name)),
        selector("fieldSelector", |args| set(args, RESOURCE_CHECK, |check| &mut check.field_selector)),
        selector("labelSelector", |args| set(args, RESOURCE_CHECK, |check| &mut check.label_selector)),
        check(PATH_CHECK),
        check(RESOURCE_CHECK),
        getter("allowed", Type::Bool, |args| Ok(args[0].downcast::<Decision>()?.allowed.into())),
        getter("reason", Type::String, |args| Ok(args[0].downcast::<Decision>()?.reason.clone().into())),
        getter("errored", Type::Bool, |args| Ok(args[0].downcast::<Decision>()?.error.is_some().into())),
        getter("error", Type::String, |args| Ok(args[0].downcast::<Decision>()?.error.clone().unwrap_or_default().into())),
    ]
}

/// The cost of parsing a selector, with a requirement for every two characters.
fn selector_cost(size: Estimate) -> Estimate {
    Estimate::exactly(10) + size.scale(TRAVERSAL_COST) + size.scale(0.5).scale(50.0)
}

fn argument(value: &Value<'_>) -> Result<Arc<str>, Error> {
    let text = value.as_str()?;
    if text.len() > MAX_ARGUMENT_BYTES {
        return Err(Error::new(format!("an argument of an authorization check must be no more than {MAX_ARGUMENT_BYTES} bytes")));
    }
    Ok(text.into())
}

fn not_blank<'v, 'a>(name: &str, args: &'v [Value<'a>]) -> Result<&'v [Value<'a>], Error> {
    if args[1].as_str()?.trim().is_empty() { Err(Error::new(format!("{name} must not be empty"))) } else { Ok(args) }
}

/// A changed copy of the receiver.
fn build<'a>(args: &[Value<'a>], type_name: &'static str, change: impl FnOnce(&mut AccessCheck)) -> Result<Value<'a>, Error> {
    let mut builder = Builder { type_name, ..args[0].downcast::<Builder>()?.clone() };
    change(&mut builder.check);
    Ok(Value::opaque(builder))
}

/// A copy of the receiver with one part set to the argument.
fn set<'a>(args: &[Value<'a>], type_name: &'static str, part: fn(&mut AccessCheck) -> &mut Arc<str>) -> Result<Value<'a>, Error> {
    let text = argument(&args[1])?;
    build(args, type_name, |check| *part(check) = text)
}

fn service_account<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (namespace, name) = (args[1].as_str()?, args[2].as_str()?);
    if !dns1123_subdomain(name).is_empty() {
        return Err(Error::new("Invalid service account name"));
    }
    if !dns1123_label(namespace).is_empty() {
        return Err(Error::new("Invalid service account namespace"));
    }
    build(args, AUTHORIZER, |check| check.service_account = Some((namespace.into(), name.into())))
}

fn check<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let builder = args[0].downcast::<Builder>()?;
    let mut check = AccessCheck { verb: argument(&args[1])?, ..builder.check.clone() };
    if FieldSelector::parse(&check.field_selector).is_err() {
        check.field_selector = Arc::default();
    }
    if LabelSelector::parse(&check.label_selector).is_err() {
        check.label_selector = Arc::default();
    }
    builder.host.authorize(&check).map(Value::opaque)
}
