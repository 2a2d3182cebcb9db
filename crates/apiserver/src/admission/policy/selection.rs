//! Finds the policies, bindings and params that apply to a request.

use super::evaluation::Evaluations;
use super::params;
use crate::admission::configurations::Compiled;
use crate::admission::manifests::FromFiles;
use crate::admission::{AdmissionManifests, Configurations, Dispatch};
use crate::handlers::ResourceHandler;
use crate::storage::Storage;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::expression::Input;
use tricorn_admission::policy::{Binding, Denial, Policy, PolicyInput};
use tricorn_admission::{Matched, Phase, read_namespace};
use tricorn_meta::Status;

/// The policies of one kind, and their bindings.
pub(super) struct PolicySource<R> {
    storage: Arc<Storage>,
    policies: Configurations<Policy<R>>,
    bindings: Configurations<Binding>,
    files: Option<FromFiles<Manifests<R>>>,
}

/// The policies and bindings from files. They bind only each other.
struct Manifests<R> {
    policies: Vec<Policy<R>>,
    bindings: Vec<Binding>,
}

/// The policies and bindings that one request sees.
pub(super) struct Snapshot<'a, R> {
    storage: &'a Storage,
    policies: Arc<Compiled<Policy<R>>>,
    bindings: Arc<Compiled<Binding>>,
    files: Option<Arc<Manifests<R>>>,
}

/// One evaluation of a policy: under one binding, with one params object.
pub(super) struct Invocation<'a, R> {
    pub policy: &'a Policy<R>,
    pub binding: &'a Binding,
    pub matched: Arc<Matched>,
    pub params: Option<Arc<Value>>,
}

/// What applies to a request.
pub(super) struct Selection<'a, R> {
    /// Those from files first, and then ordered by the names of policy, binding and params.
    pub invocations: Vec<Invocation<'a, R>>,
    /// Those policies and bindings that cannot be evaluated, unless their failure policy is `Ignore`.
    pub denials: Vec<Denial<'a>>,
    /// The request's namespace, if a policy reads it.
    pub namespace: Option<Arc<Value>>,
}

impl<R: 'static> PolicySource<R> {
    /// `phase` is `Validating` or `Mutating`.
    pub(super) fn new(storage: &Arc<Storage>, manifests: &AdmissionManifests, phase: &str, compile: fn(&Value) -> Policy<R>) -> Self {
        let kind = format!("{phase}AdmissionPolicy");
        let files = manifests.compiled(&kind.clone(), move |objects| {
            let (policies, bindings): (Vec<_>, Vec<_>) = objects.iter().partition(|object| object["kind"] == kind);
            Manifests {
                policies: policies.into_iter().map(compile).collect(),
                bindings: bindings.into_iter().map(Binding::compile).collect(),
            }
        });
        let (phase, logged_phase) = (phase.to_lowercase(), phase.to_lowercase());
        let compile = move |object: &Value| {
            let policy = compile(object);
            if let Some(error) = policy.compile_error() {
                tracing::warn!(
                    phase = logged_phase,
                    policy = policy.name,
                    error,
                    "an expression of a stored admission policy does not compile"
                );
            }
            policy
        };
        Self {
            storage: storage.clone(),
            policies: Configurations::new(&storage.registry, &format!("{phase}admissionpolicies"), compile),
            bindings: Configurations::new(&storage.registry, &format!("{phase}admissionpolicybindings"), Binding::compile),
            files,
        }
    }

    /// Whether it is certain that no policy is bound.
    pub(super) fn is_idle(&self) -> bool {
        self.files.is_none() && self.bindings.is_empty()
    }

    /// Returns the current policies and bindings, unless none can apply to the request.
    pub(super) async fn load(&self, dispatch: &Dispatch<'_, '_>) -> Result<Option<Snapshot<'_, R>>, Status> {
        let bindings = self.bindings.load(dispatch.request()).await?;
        if self.files.is_none() && bindings.iter().next().is_none() {
            return Ok(None);
        }
        let policies = self.policies.load(dispatch.request()).await?;
        Ok(Some(Snapshot { storage: &self.storage, policies, bindings, files: self.files.as_ref().map(FromFiles::load) }))
    }
}

impl<R> Snapshot<'_, R> {
    /// Matches the request against every bound policy, and reads what the matching ones need.
    pub(super) async fn select(&self, dispatch: &Dispatch<'_, '_>) -> Result<Selection<'_, R>, Status> {
        let mut selection = Selection { invocations: Vec::new(), denials: Vec::new(), namespace: None };
        for (policy, files) in self.all_policies() {
            let Some(matched) = dispatch.matches(&policy.matcher).await.transpose() else { continue };
            let bindings = self.bindings_of(policy, files);
            if bindings.is_empty() {
                continue;
            }
            let (matched, handler) = match matched.map_err(|err| err.to_string()).and_then(|matched| Ok((matched, self.handler(policy)?))) {
                Ok((matched, handler)) => (Arc::new(matched), handler),
                Err(why) => {
                    selection.misconfigured(policy, None, &why);
                    continue;
                }
            };
            for binding in bindings {
                let invocation = |params| Invocation { policy, binding, matched: matched.clone(), params };
                match self.params(dispatch, binding, handler.as_deref()).await {
                    Ok(all) => selection.invocations.extend(all.into_iter().map(invocation)),
                    Err(why) => selection.misconfigured(policy, Some(&binding.name), &why),
                }
            }
        }
        let request = dispatch.request();
        let is_namespaced = !request.namespace.is_empty() && !request.is_for_namespace();
        if is_namespaced && selection.invocations.iter().any(|invocation| invocation.policy.uses_namespace()) {
            selection.namespace = Some(read_namespace(dispatch.cluster, request.namespace).await?);
        }
        Ok(selection)
    }

    /// Each policy, with the manifests that it is one of.
    fn all_policies(&self) -> Vec<(&Policy<R>, Option<&Manifests<R>>)> {
        let from_files = self.files.iter().flat_map(|files| files.policies.iter().map(|policy| (policy, Some(&**files))));
        from_files.chain(self.policies.iter().map(|policy| (&**policy, None))).collect()
    }

    fn bindings_of<'s>(&'s self, policy: &Policy<R>, files: Option<&'s Manifests<R>>) -> Vec<&'s Binding> {
        let binds = |binding: &&Binding| binding.policy == policy.name;
        match files {
            Some(files) => files.bindings.iter().filter(binds).collect(),
            None => self.bindings.iter().map(Arc::as_ref).filter(binds).collect(),
        }
    }

    /// The handler of the policy's `paramKind`, if it has one.
    fn handler(&self, policy: &Policy<R>) -> Result<Option<Arc<ResourceHandler>>, String> {
        let Some(kind) = &policy.param_kind else { return Ok(None) };
        params::handler_of(self.storage, kind).map(Some).ok_or_else(|| format!("failed to find resource referenced by paramKind: '{kind}'"))
    }

    /// The value of `params` for each evaluation under `binding`. There is none if the binding does not match.
    async fn params(
        &self,
        dispatch: &Dispatch<'_, '_>,
        binding: &Binding,
        handler: Option<&ResourceHandler>,
    ) -> Result<Vec<Option<Arc<Value>>>, String> {
        if let Some(matcher) = &binding.matcher
            && dispatch.matches(matcher).await.map_err(|err| err.to_string())?.is_none()
        {
            return Ok(Vec::new());
        }
        let Some(handler) = handler else { return Ok(vec![None]) };
        let Some(query) = binding.param_query(handler.namespaced, dispatch.request().namespace)? else { return Ok(vec![None]) };
        let found = params::read(self.storage, handler, &query).await.map_err(|err| err.to_string())?;
        Ok(query.check(found)?.into_iter().map(Some).collect())
    }
}

impl<'a, R> Selection<'a, R> {
    fn misconfigured(&mut self, policy: &'a Policy<R>, binding: Option<&'a str>, why: &str) {
        self.denials.extend((!policy.ignores_errors).then(|| Denial::misconfigured(&policy.name, binding, why)));
    }
}

impl<'a, R> Invocation<'a, R> {
    /// Converts the request's objects for [`Self::input`]. Returns whether that worked, and applies the failure policy if not.
    pub(super) async fn convert(&self, dispatch: &mut Dispatch<'_, '_>, denials: &mut Vec<Denial<'a>>) -> bool {
        let Err(err) = dispatch.convert(&self.matched).await else { return true };
        let why = format!("failed to convert object version: {err}");
        denials.extend((!self.policy.ignores_errors).then(|| Denial::misconfigured(&self.policy.name, Some(&self.binding.name), why)));
        false
    }

    /// Evaluates the policy's match conditions.
    pub(super) async fn conditions_hold(&self, dispatch: &Dispatch<'_, '_>, evaluations: &mut Evaluations<'_>) -> Result<bool, String> {
        let Policy { conditions, name, .. } = self.policy;
        if conditions.is_empty() {
            return Ok(true);
        }
        let (input, started) = (self.input(dispatch, None), Instant::now());
        let holds = evaluations.run(|session| conditions.evaluate(input.request, input.params, session)).await;
        // Upstream labels the conditions of mutating policies as validating, too.
        let (phase, operation) = (Phase::Validating, dispatch.request().operation);
        dispatch.metrics.match_conditions("policy", name, phase, operation, holds.as_ref().ok().copied(), started.elapsed());
        holds
    }

    /// What the policy's expressions see.
    pub(super) fn input<'i>(&'i self, dispatch: &'i Dispatch<'_, '_>, namespace: Option<&'i Value>) -> PolicyInput<'i> {
        let (Matched { kind, resource }, objects) = (&*self.matched, dispatch.objects(&self.matched));
        let request = Input { attributes: dispatch.request(), kind, resource, object: objects.object, old_object: objects.old_object };
        PolicyInput { request, params: self.params.as_deref(), namespace }
    }
}
