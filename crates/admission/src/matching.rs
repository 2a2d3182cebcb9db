//! Which requests a webhook, a policy or a binding applies to: rules, the match policy, and namespace and object selectors.

use std::sync::Arc;

use serde_json::Value;
use tricorn_meta::json::{list, text};
use tricorn_meta::{GroupVersionKind, GroupVersionResource, LabelSelector, Status};

use crate::{AdmissionAttributes, ClusterReader, Operation};

/// The version of a resource in which a webhook or policy sees a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matched {
    /// The resource that a rule named.
    pub resource: GroupVersionResource,
    /// The kind of the objects in that version. A subresource may have a kind of its own, such as Scale.
    pub kind: GroupVersionKind,
}

impl Matched {
    /// The version that the client asked for.
    pub fn requested(request: &AdmissionAttributes<'_>) -> Self {
        Self { resource: request.resource.clone(), kind: request.kind.clone() }
    }
}

/// A `RuleWithOperations` or `NamedRuleWithOperations`.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resource and subresource.
    resources: Vec<(String, String)>,
    scope: String,
    /// Empty for all names.
    names: Vec<String>,
}

fn allows(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

fn any_allows(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| allows(pattern, value))
}

impl Rule {
    fn from_json(rule: &Value) -> Self {
        let texts = |field| list(rule, field).iter().filter_map(Value::as_str);
        let owned = |field| texts(field).map(str::to_owned).collect();
        let resources = texts("resources").map(|both| both.split_once('/').unwrap_or((both, "")));
        Self {
            operations: owned("operations"),
            groups: owned("apiGroups"),
            versions: owned("apiVersions"),
            resources: resources.map(|(resource, subresource)| (resource.to_owned(), subresource.to_owned())).collect(),
            scope: text(rule, "scope").to_owned(),
            names: owned("resourceNames"),
        }
    }

    /// Whether the rule matches in all but group and version, which is all that equivalent resources differ in.
    fn matches_in_some_version(&self, request: &AdmissionAttributes<'_>) -> bool {
        let is_cluster_scoped = request.namespace.is_empty() || request.is_for_namespace();
        let in_scope = match self.scope.as_str() {
            "Cluster" => is_cluster_scoped,
            "Namespaced" => !is_cluster_scoped,
            _ => true,
        };
        in_scope
            && self.resources.iter().any(|(main, sub)| allows(main, &request.resource.resource) && allows(sub, request.subresource))
            && any_allows(&self.operations, request.operation.as_str())
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name))
    }

    fn names_version(&self, resource: &GroupVersionResource) -> bool {
        any_allows(&self.groups, &resource.group) && any_allows(&self.versions, &resource.version)
    }
}

/// The compiled rules and selectors of a webhook, a policy or a binding.
#[derive(Debug)]
pub struct Matcher {
    /// `None` matches every resource.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    is_exact: bool,
    /// A stored selector may be invalid. It fails the requests that it would have been asked about.
    namespace_selector: Result<LabelSelector, String>,
    object_selector: Result<LabelSelector, String>,
}

impl Matcher {
    /// Compiles an entry of a configuration's `webhooks`. Without rules it matches nothing.
    pub fn of_webhook(webhook: &Value) -> Self {
        Self::new(webhook, Some(rules(webhook, "rules")))
    }

    /// Compiles a policy's `matchConstraints` or a binding's `matchResources`. Without `resourceRules` it matches every resource, and null
    /// matches every request.
    pub fn of_match_resources(resources: &Value) -> Self {
        Self::new(resources, Some(rules(resources, "resourceRules")).filter(|rules| !rules.is_empty()))
    }

    fn new(source: &Value, included: Option<Vec<Rule>>) -> Self {
        let selector = |field: &str| match &source[field] {
            Value::Null => Ok(LabelSelector::everything()),
            selector => LabelSelector::from_json(selector),
        };
        Self {
            rules: included,
            excluded: rules(source, "excludeResourceRules"),
            is_exact: source["matchPolicy"] == "Exact",
            namespace_selector: selector("namespaceSelector"),
            object_selector: selector("objectSelector"),
        }
    }

    /// Returns the version in which the request matches, if it does. `equivalents` lists the resource's other versions. It is called only
    /// if they can make a difference.
    pub async fn matches(
        &self,
        request: &AdmissionAttributes<'_>,
        equivalents: impl Fn() -> Vec<Matched> + Send,
        cluster: &dyn ClusterReader,
    ) -> Result<Option<Matched>, Status> {
        let matched = match &self.rules {
            Some(rules) => self.first_match(rules, request, &equivalents),
            None => Some(Matched::requested(request)),
        };
        if matched.is_none() || self.first_match(&self.excluded, request, &equivalents).is_some() {
            return Ok(None);
        }
        // An error of one selector does not count if the other excludes the request.
        let is_selected = match self.selects_object(request) {
            Ok(false) => false,
            object => self.selects_namespace(request, cluster).await? && object?,
        };
        Ok(matched.filter(|_| is_selected))
    }

    fn first_match(&self, rules: &[Rule], request: &AdmissionAttributes<'_>, equivalents: &impl Fn() -> Vec<Matched>) -> Option<Matched> {
        let mut candidates = rules.iter().filter(|rule| rule.matches_in_some_version(request));
        candidates.clone().next()?;
        if candidates.clone().any(|rule| rule.names_version(&request.resource)) {
            return Some(Matched::requested(request));
        }
        if self.is_exact {
            return None;
        }
        let equivalents = equivalents();
        candidates.find_map(|rule| equivalents.iter().find(|other| rule.names_version(&other.resource))).cloned()
    }

    fn selects_object(&self, request: &AdmissionAttributes<'_>) -> Result<bool, Status> {
        let selector = self.object_selector.as_ref().map_err(Status::internal)?;
        // The options of a CONNECT cannot have labels, so they do not even match a selector for the absence of one.
        let mut objects = request.object.iter().chain(request.old_object.as_deref()).filter(|_| request.operation != Operation::Connect);
        Ok(selector.is_everything() || objects.any(|object| selector.matches_object(object)))
    }

    async fn selects_namespace(&self, request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<bool, Status> {
        if request.namespace.is_empty() && !request.is_for_namespace() {
            return Ok(true);
        }
        let selector = self.namespace_selector.as_ref().map_err(Status::internal)?;
        if selector.is_everything() {
            return Ok(true);
        }
        if request.writes("", "namespaces") {
            return Ok(selector.matches_object(request.new_object()));
        }
        Ok(selector.matches_object(&*read_namespace(cluster, request.namespace).await?))
    }
}

fn rules(source: &Value, field: &str) -> Vec<Rule> {
    list(source, field).iter().map(Rule::from_json).collect()
}

/// Reads a namespace from the cache, or from the store if it is too new for the cache.
pub async fn read_namespace(cluster: &dyn ClusterReader, name: &str) -> Result<Arc<Value>, Status> {
    let namespace = match cluster.get("", "namespaces", "", name).await? {
        Some(namespace) => Some(namespace),
        None => cluster.get_fresh("", "namespaces", "", name).await?,
    };
    namespace.ok_or_else(|| Status::not_found("", "namespaces", name))
}
