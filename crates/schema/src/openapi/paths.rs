//! The OpenAPI paths and operations of a resource. Client generators name methods after `operationId` and group them by `tags`.

use serde_json::{Map, Value, json};
use tricorn_meta::GroupVersionKind;

use super::group_version_path;
use crate::catalog::{Resource, Subresource, definition_name};

pub(super) const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
pub(super) const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
pub(super) const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";
pub(super) const RESOURCES: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIResourceList";
pub(super) const WATCH_EVENT: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.WatchEvent";

/// The OpenAPI version being generated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenApiVersion {
    V2,
    V3,
}

impl OpenApiVersion {
    /// The prefix of a `$ref`.
    pub fn prefix(self) -> &'static str {
        if self == Self::V2 { "#/definitions/" } else { "#/components/schemas/" }
    }

    /// A reference to a type.
    pub fn named(self, definition: &str) -> Value {
        json!({"$ref": format!("{}{definition}", self.prefix())})
    }

    /// The responses of an operation that succeeds with one of `codes`.
    pub fn responses(self, codes: &[&str], media: &str, response_type: &Value) -> Value {
        let good = [("200", "OK"), ("201", "Created"), ("202", "Accepted")].into_iter().filter(|(code, _)| codes.contains(code));
        let good = good.map(|(code, description)| match self {
            Self::V2 => (code, json!({"description": description, "schema": response_type})),
            Self::V3 => (code, json!({"description": description, "content": {media: {"schema": response_type}}})),
        });
        good.chain([("401", json!({"description": "Unauthorized"}))]).collect()
    }
}

/// The patch media types. Strategic merge is last because only built-in kinds offer it: it needs merge keys, and kubectl uses it whenever
/// it is offered.
const PATCHES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
pub(super) const JSON: &str = "application/json";
const DOCUMENTS: [&str; 2] = [JSON, "application/yaml"];

/// Query parameters that verbs share.
const WRITE_PARAMETERS: &str = "dryRun fieldManager fieldValidation";
const DELETE_PARAMETERS: &str =
    "dryRun gracePeriodSeconds ignoreStoreReadErrorWithClusterBreakingPotential orphanDependents propagationPolicy";
const LIST_PARAMETERS: &str =
    "continue fieldSelector labelSelector limit resourceVersion resourceVersionMatch sendInitialEvents timeoutSeconds";
const BOOLEANS: &str = "allowWatchBookmarks follow force ignoreStoreReadErrorWithClusterBreakingPotential insecureSkipTLSVerifyBackend \
    orphanDependents previous sendInitialEvents stderr stdin stdout timestamps tty watch";
const INTEGERS: &str = "gracePeriodSeconds limit limitBytes ports sinceSeconds tailLines timeoutSeconds";

const ALL_NAMESPACES: &str = "ForAllNamespaces";

/// Builds one path of a resource.
#[derive(Clone, Copy)]
struct PathBuilder<'a> {
    resource: &'a Resource,
    subresource: Option<&'a Subresource>,
    /// Appended to operation ids, to distinguish them from those of a similar path.
    suffix: &'a str,
    openapi: OpenApiVersion,
}

/// Adds the paths of a resource and its subresources.
pub(super) fn add_paths(paths: &mut Map<String, Value>, resource: &Resource, openapi: OpenApiVersion) {
    let builder = PathBuilder { resource, subresource: None, suffix: "", openapi };
    let (base, plural) = (group_version_path(&resource.group, &resource.version), &resource.plural);
    let scoped = format!("{}{plural}", if resource.namespaced { "namespaces/{namespace}/" } else { "" });
    let mut add = |base: &str, collection_verbs: &[&str], item_verbs: &[&str]| {
        builder.add(paths, format!("/{base}/{scoped}"), collection_verbs);
        if resource.namespaced {
            PathBuilder { suffix: ALL_NAMESPACES, ..builder }.add(paths, format!("/{base}/{plural}"), &collection_verbs[..1]);
        }
        builder.add(paths, format!("/{base}/{scoped}/{{name}}"), item_verbs);
    };
    add(&base, &["list", "create", "deletecollection"], &["get", "update", "patch", "delete"]);
    if resource.schema().is_some() {
        add(&format!("{base}/watch"), &["watchlist"], &["watch"]);
        paths.entry(format!("/{base}/")).or_insert_with(|| builder.discovery());
    }
    for subresource in &resource.subresources {
        let (builder, path) =
            (PathBuilder { subresource: Some(subresource), ..builder }, format!("/{base}/{scoped}/{{name}}/{}", subresource.name));
        let verbs = ["get", "create", "update", "patch", "delete", "head", "options"];
        if subresource.name == "proxy" {
            PathBuilder { suffix: "WithPath", ..builder }.add(paths, format!("{path}/{{path}}"), &verbs);
        }
        builder.add(paths, path, &verbs);
    }
}

impl PathBuilder<'_> {
    /// Adds a path with those of `verbs` that the resource supports.
    fn add(self, paths: &mut Map<String, Value>, path: String, verbs: &[&str]) {
        let known = self.subresource.map_or(&self.resource.verbs, |subresource| &subresource.verbs);
        let is_served = |verb: &str| match verb {
            "head" | "options" => self.subresource_name() == "proxy",
            "watchlist" => self.resource.has_verb("watch"),
            _ => known.iter().any(|one| one == verb),
        };
        let mut item: Map<String, Value> = verbs.iter().filter(|verb| is_served(verb)).map(|verb| self.operation(verb)).collect();
        if item.is_empty() {
            return;
        }
        let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let parameters: Vec<Value> = names.map(|name| self.parameter(name, "path")).collect();
        if !parameters.is_empty() {
            item.insert("parameters".to_owned(), parameters.into());
        }
        paths.insert(path, item.into());
    }

    fn subresource_name(&self) -> &str {
        self.subresource.map_or("", |subresource| &subresource.name)
    }

    /// The method of a verb, and its operation.
    fn operation(self, verb: &str) -> (String, Value) {
        let kind = self.subresource.map_or_else(|| self.resource.gvk(), |subresource| subresource.kind.clone());
        let (method, prefix, codes): (_, _, &[_]) = match verb {
            "create" => ("post", verb, &["200", "201", "202"]),
            "update" => ("put", "replace", &["200", "201"]),
            "patch" => (verb, verb, &["200", "201"]),
            "delete" => (verb, verb, &["200", "202"]),
            "deletecollection" => ("delete", "delete", &["200"]),
            "list" => ("get", verb, &["200"]),
            "watch" | "watchlist" => ("get", "watch", &["200"]),
            _ => (verb, "read", &["200"]),
        };
        let (action, id, codes) = match verb {
            _ if kind.kind.ends_with("Options") && self.resource.group.is_empty() => {
                ("connect", self.id("connect", method, ""), &codes[..1])
            }
            "deletecollection" => (verb, self.id(prefix, "collection", ""), codes),
            "watchlist" => (verb, self.id(prefix, "", "list"), codes),
            "list" | "watch" => (verb, self.id(prefix, "", ""), codes),
            _ => (method, self.id(prefix, "", ""), codes),
        };
        let (body, response_type) = self.types(action, &kind);
        let parameters: Vec<Value> = self.query(verb).split_whitespace().map(|name| self.parameter(name, "query")).collect();
        let mut operation = json!({
            "tags": [self.tag()], "operationId": id, "parameters": parameters, "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": {"group": kind.group, "kind": kind.kind, "version": kind.version},
        });
        operation["responses"] = self.openapi.responses(codes, JSON, &response_type);
        self.set_request_body(&mut operation, method, body);
        (method.to_owned(), operation)
    }

    /// The path that lists the resources of this version of the group.
    fn discovery(self) -> Value {
        let id = camel_case(&["get", short_group(&self.resource.group), &self.resource.version, "APIResources"]);
        let responses = self.openapi.responses(&["200"], JSON, &self.openapi.named(RESOURCES));
        let mut operation = json!({"tags": [self.tag()], "operationId": id, "responses": responses});
        self.set_request_body(&mut operation, "get", None);
        json!({"get": operation})
    }

    /// Adds the request body and its media types.
    fn set_request_body(self, operation: &mut Value, method: &str, body: Option<Value>) {
        let patches = if self.resource.schema().is_some() { &PATCHES[..] } else { &PATCHES[..3] };
        let (media, required) = (if method == "patch" { patches } else { &DOCUMENTS[..] }, method != "delete");
        if self.openapi == OpenApiVersion::V2 {
            (operation["consumes"], operation["produces"]) = (json!(media), json!(DOCUMENTS));
            if let Some(parameters) = operation.get_mut("parameters").and_then(Value::as_array_mut) {
                parameters.extend(body.map(|schema| json!({"in": "body", "name": "body", "required": required, "schema": schema})));
            }
        } else if let Some(schema) = body {
            operation["requestBody"]["content"] = media.iter().map(|media| (*media, json!({"schema": schema}))).collect();
            if required {
                operation["requestBody"]["required"] = true.into();
            }
        }
    }

    /// The schemas of the request body, if any, and of the response.
    fn types(self, action: &str, kind: &GroupVersionKind) -> (Option<Value>, Value) {
        let named = |definition: &str| self.openapi.named(definition);
        let is_own = *kind == self.resource.gvk();
        let own = if is_own { self.resource.definition.clone() } else { definition_name(&kind.group, &kind.version, &kind.kind) };
        match (action, self.subresource_name()) {
            ("connect", _) | (_, "log") => (None, json!({"type": "string"})),
            ("list", _) => (None, named(&format!("{own}List"))),
            ("post" | "put", _) => (Some(named(&own)), named(&own)),
            ("watch" | "watchlist", _) => (None, named(WATCH_EVENT)),
            ("patch", _) => (Some(named(PATCH)), named(&own)),
            ("delete", _) if self.resource.returns_deleted() => (Some(named(DELETE_OPTIONS)), named(&own)),
            ("delete" | "deletecollection", _) => (Some(named(DELETE_OPTIONS)), named(STATUS)),
            _ => (None, named(&own)),
        }
    }

    /// The query parameters that a verb understands.
    fn query(self, verb: &str) -> String {
        match (verb, self.subresource_name()) {
            (_, "attach") => "container stderr stdin stdout tty".to_owned(),
            (_, "exec") => "command container stderr stdin stdout tty".to_owned(),
            (_, "portforward") => "ports".to_owned(),
            (_, "proxy") => "path".to_owned(),
            (_, "log") => {
                "container follow insecureSkipTLSVerifyBackend limitBytes pretty previous sinceSeconds stream tailLines timestamps"
                    .to_owned()
            }
            ("create" | "update", _) => format!("{WRITE_PARAMETERS} pretty"),
            ("patch", _) => format!("{WRITE_PARAMETERS} force pretty"),
            ("delete", _) => format!("{DELETE_PARAMETERS} pretty"),
            ("deletecollection", _) => format!("{LIST_PARAMETERS} {DELETE_PARAMETERS} pretty"),
            ("list" | "watch" | "watchlist", _) => format!("allowWatchBookmarks {LIST_PARAMETERS} watch pretty"),
            _ => "pretty".to_owned(),
        }
    }

    fn parameter(self, name: &str, builder: &str) -> Value {
        let typed = [(BOOLEANS, "boolean"), (INTEGERS, "integer")].into_iter().find(|(names, _)| names.split(' ').any(|one| one == name));
        let kind = typed.map_or("string", |(_, kind)| kind);
        let mut parameter = match self.openapi {
            OpenApiVersion::V2 => json!({"name": name, "in": builder, "type": kind, "uniqueItems": true}),
            OpenApiVersion::V3 => json!({"name": name, "in": builder, "schema": {"type": kind, "uniqueItems": true}}),
        };
        if builder == "path" {
            parameter["required"] = json!(true);
        }
        parameter
    }

    /// The operation tag, such as `rbacAuthorization_v1`.
    fn tag(self) -> String {
        format!("{}_{}", camel_case(&[short_group(&self.resource.group)]), self.resource.version)
    }

    /// The operation id, such as `deleteAppsV1CollectionNamespacedDeployment`.
    fn id(self, prefix: &str, qualifier: &str, form: &str) -> String {
        let Resource { version, kind, namespaced, .. } = self.resource;
        let scope = if *namespaced && self.suffix != ALL_NAMESPACES { "Namespaced" } else { "" };
        camel_case(&[
            prefix,
            short_group(&self.resource.group),
            version,
            qualifier,
            scope,
            kind,
            self.subresource_name(),
            form,
            self.suffix,
        ])
    }
}

/// The short name of a group in tags and operation ids.
pub(super) fn short_group(group: &str) -> &str {
    if group.is_empty() { "core" } else { group.trim_end_matches(".k8s.io") }
}

pub(super) fn camel_case(words: &[&str]) -> String {
    let mut words = words.iter().flat_map(|word| word.split(['.', '-']));
    let mut name = words.next().unwrap_or_default().to_owned();
    for mut letters in words.map(str::chars) {
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters));
    }
    name
}
