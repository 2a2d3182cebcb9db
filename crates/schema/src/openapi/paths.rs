//! The paths of a resource, and their operations. Generators of clients name their methods by `operationId` and sort them by `tags`.

use serde_json::{Map, Value, json};
use tricorn_meta::GroupVersionKind;

use super::group_version_path;
use crate::catalog::{Resource, Subresource, definition_name};

pub(super) const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
pub(super) const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
pub(super) const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";
pub(super) const RESOURCES: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIResourceList";
pub(super) const WATCH_EVENT: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.WatchEvent";

/// Which of the two OpenAPI versions is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    V2,
    V3,
}

impl Dialect {
    /// What stands before the name of a type in a reference.
    pub fn prefix(self) -> &'static str {
        if self == Self::V2 { "#/definitions/" } else { "#/components/schemas/" }
    }

    /// A reference to a type.
    pub fn named(self, definition: &str) -> Value {
        json!({"$ref": format!("{}{definition}", self.prefix())})
    }

    /// The answers of an operation that succeeds with one of these codes.
    pub fn responses(self, codes: &[&str], media: &str, answer: &Value) -> Value {
        let good = [("200", "OK"), ("201", "Created"), ("202", "Accepted")].into_iter().filter(|(code, _)| codes.contains(code));
        let good = good.map(|(code, description)| match self {
            Self::V2 => (code, json!({"description": description, "schema": answer})),
            Self::V3 => (code, json!({"description": description, "content": {media: {"schema": answer}}})),
        });
        good.chain([("401", json!({"description": "Unauthorized"}))]).collect()
    }
}

/// The patches that there are. The last one needs to know how a type's lists are merged: kubectl sends it wherever it is offered.
const PATCHES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
pub(super) const JSON: &str = "application/json";
const DOCUMENTS: [&str; 2] = [JSON, "application/yaml"];

/// Query parameters that verbs share.
const WRITING: &str = "dryRun fieldManager fieldValidation";
const DELETING: &str = "dryRun gracePeriodSeconds ignoreStoreReadErrorWithClusterBreakingPotential orphanDependents propagationPolicy";
const SELECTING: &str = "continue fieldSelector labelSelector limit resourceVersion resourceVersionMatch sendInitialEvents timeoutSeconds";
const BOOLEANS: &str = "allowWatchBookmarks follow force ignoreStoreReadErrorWithClusterBreakingPotential insecureSkipTLSVerifyBackend \
    orphanDependents previous sendInitialEvents stderr stdin stdout timestamps tty watch";
const INTEGERS: &str = "gracePeriodSeconds limit limitBytes ports sinceSeconds tailLines timeoutSeconds";

const EVERYWHERE: &str = "ForAllNamespaces";

/// One path of a resource.
#[derive(Clone, Copy)]
struct Place<'a> {
    resource: &'a Resource,
    below: Option<&'a Subresource>,
    /// What the names of its operations end with, to tell them from those of a like path.
    suffix: &'a str,
    dialect: Dialect,
}

/// Adds the paths of a resource and of what is below its objects.
pub(super) fn add_paths(paths: &mut Map<String, Value>, resource: &Resource, dialect: Dialect) {
    let place = Place { resource, below: None, suffix: "", dialect };
    let (base, plural) = (group_version_path(&resource.group, &resource.version), &resource.plural);
    let scoped = format!("{}{plural}", if resource.namespaced { "namespaces/{namespace}/" } else { "" });
    let mut add = |base: &str, of_all: &[&str], of_one: &[&str]| {
        place.add(paths, format!("/{base}/{scoped}"), of_all);
        if resource.namespaced {
            Place { suffix: EVERYWHERE, ..place }.add(paths, format!("/{base}/{plural}"), &of_all[..1]);
        }
        place.add(paths, format!("/{base}/{scoped}/{{name}}"), of_one);
    };
    add(&base, &["list", "create", "deletecollection"], &["get", "update", "patch", "delete"]);
    if resource.schema().is_some() {
        add(&format!("{base}/watch"), &["watchlist"], &["watch"]);
        paths.entry(format!("/{base}/")).or_insert_with(|| place.discovery());
    }
    for below in &resource.subresources {
        let (place, path) = (Place { below: Some(below), ..place }, format!("/{base}/{scoped}/{{name}}/{}", below.name));
        let verbs = ["get", "create", "update", "patch", "delete", "head", "options"];
        if below.name == "proxy" {
            Place { suffix: "WithPath", ..place }.add(paths, format!("{path}/{{path}}"), &verbs);
        }
        place.add(paths, path, &verbs);
    }
}

impl Place<'_> {
    /// Adds one path with those of `verbs` that there are.
    fn add(self, paths: &mut Map<String, Value>, path: String, verbs: &[&str]) {
        let known = self.below.map_or(&self.resource.verbs, |below| &below.verbs);
        let is_served = |verb: &str| match verb {
            "head" | "options" => self.name_below() == "proxy",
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

    fn name_below(&self) -> &str {
        self.below.map_or("", |below| &below.name)
    }

    /// The method of a verb, and its operation.
    fn operation(self, verb: &str) -> (String, Value) {
        let kind = self.below.map_or_else(|| self.resource.gvk(), |below| below.kind.clone());
        let (method, deed, codes): (_, _, &[_]) = match verb {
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
            "deletecollection" => (verb, self.id(deed, "collection", ""), codes),
            "watchlist" => (verb, self.id(deed, "", "list"), codes),
            "list" | "watch" => (verb, self.id(deed, "", ""), codes),
            _ => (method, self.id(deed, "", ""), codes),
        };
        let (body, answer) = self.types(action, &kind);
        let parameters: Vec<Value> = self.query(verb).split_whitespace().map(|name| self.parameter(name, "query")).collect();
        let mut operation = json!({
            "tags": [self.tag()], "operationId": id, "parameters": parameters, "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": {"group": kind.group, "kind": kind.kind, "version": kind.version},
        });
        operation["responses"] = self.dialect.responses(codes, JSON, &answer);
        self.take(&mut operation, method, body);
        (method.to_owned(), operation)
    }

    /// The path that lists the resources of this version of the group.
    fn discovery(self) -> Value {
        let id = camel_case(&["get", short_group(&self.resource.group), &self.resource.version, "APIResources"]);
        let responses = self.dialect.responses(&["200"], JSON, &self.dialect.named(RESOURCES));
        let mut operation = json!({"tags": [self.tag()], "operationId": id, "responses": responses});
        self.take(&mut operation, "get", None);
        json!({"get": operation})
    }

    /// Says what an operation is sent.
    fn take(self, operation: &mut Value, method: &str, body: Option<Value>) {
        let patches = if self.resource.schema().is_some() { &PATCHES[..] } else { &PATCHES[..3] };
        let (media, required) = (if method == "patch" { patches } else { &DOCUMENTS[..] }, method != "delete");
        if self.dialect == Dialect::V2 {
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

    /// The types of what is sent, if anything is, and of the answer.
    fn types(self, action: &str, kind: &GroupVersionKind) -> (Option<Value>, Value) {
        let named = |definition: &str| self.dialect.named(definition);
        let is_own = *kind == self.resource.gvk();
        let own = if is_own { self.resource.definition.clone() } else { definition_name(&kind.group, &kind.version, &kind.kind) };
        match (action, self.name_below()) {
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
        match (verb, self.name_below()) {
            (_, "attach") => "container stderr stdin stdout tty".to_owned(),
            (_, "exec") => "command container stderr stdin stdout tty".to_owned(),
            (_, "portforward") => "ports".to_owned(),
            (_, "proxy") => "path".to_owned(),
            (_, "log") => {
                "container follow insecureSkipTLSVerifyBackend limitBytes pretty previous sinceSeconds stream tailLines timestamps"
                    .to_owned()
            }
            ("create" | "update", _) => format!("{WRITING} pretty"),
            ("patch", _) => format!("{WRITING} force pretty"),
            ("delete", _) => format!("{DELETING} pretty"),
            ("deletecollection", _) => format!("{SELECTING} {DELETING} pretty"),
            ("list" | "watch" | "watchlist", _) => format!("allowWatchBookmarks {SELECTING} watch pretty"),
            _ => "pretty".to_owned(),
        }
    }

    fn parameter(self, name: &str, place: &str) -> Value {
        let typed = [(BOOLEANS, "boolean"), (INTEGERS, "integer")].into_iter().find(|(names, _)| names.split(' ').any(|one| one == name));
        let kind = typed.map_or("string", |(_, kind)| kind);
        let mut parameter = match self.dialect {
            Dialect::V2 => json!({"name": name, "in": place, "type": kind, "uniqueItems": true}),
            Dialect::V3 => json!({"name": name, "in": place, "schema": {"type": kind, "uniqueItems": true}}),
        };
        if place == "path" {
            parameter["required"] = json!(true);
        }
        parameter
    }

    /// `rbacAuthorization_v1`.
    fn tag(self) -> String {
        format!("{}_{}", camel_case(&[short_group(&self.resource.group)]), self.resource.version)
    }

    /// `deleteAppsV1CollectionNamespacedDeployment`.
    fn id(self, deed: &str, how: &str, form: &str) -> String {
        let Resource { version, kind, namespaced, .. } = self.resource;
        let scope = if *namespaced && self.suffix != EVERYWHERE { "Namespaced" } else { "" };
        camel_case(&[deed, short_group(&self.resource.group), version, how, scope, kind, self.name_below(), form, self.suffix])
    }
}

/// What stands for a group in names.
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
