//! The options of each verb, parsed from the query and, for deletions, from the body.

use crate::context::RequestContext;
use crate::http::Query;
use serde_json::{Map, Value, json};
use std::num::IntErrorKind;
use tricorn_admission::{Operation, RequestOptions};
use tricorn_meta::{FieldError, FieldPath, Reason, Status};
use tricorn_registry::{ContinueToken, Freshness};

/// How unknown and duplicate fields are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

/// Options that create, update and patch share.
#[derive(Debug)]
pub(crate) struct WriteParameters {
    pub dry_run: bool,
    pub field_validation: FieldValidation,
    /// Whether the client named a field validation.
    named_validation: bool,
    pub field_manager: String,
    /// Whether the client named its field manager.
    pub named_manager: bool,
    pub force: bool,
}

/// A field manager's name is at most this long.
const MAX_MANAGER_BYTES: usize = 128;

impl WriteParameters {
    /// The options of the server's own writes.
    pub(crate) fn internal() -> Self {
        let field_manager = "kube-apiserver".to_owned();
        Self {
            dry_run: false,
            field_validation: FieldValidation::Ignore,
            named_validation: false,
            field_manager,
            named_manager: true,
            force: false,
        }
    }

    pub(crate) fn parse(context: &RequestContext) -> Result<Self, Status> {
        let query = &context.query;
        let kind = match context.info.verb.as_str() {
            "update" => "UpdateOptions",
            "patch" => "PatchOptions",
            _ => "CreateOptions",
        };
        let named = query.get("fieldManager");
        let mut errors = manager_errors(named.unwrap_or_default());
        let dry_run = is_dry_run(&query.all("dryRun"), &mut errors);
        let field_validation = match query.get("fieldValidation") {
            Some("Ignore") => FieldValidation::Ignore,
            Some("Strict") => FieldValidation::Strict,
            None | Some("Warn") => FieldValidation::Warn,
            Some(other) => {
                let supported = ["", "Ignore", "Strict", "Warn"];
                errors.push(FieldError::not_supported(&FieldPath::new("fieldValidation"), other, &supported));
                FieldValidation::Warn
            }
        };
        if !errors.is_empty() {
            return Err(invalid_options(kind, errors));
        }
        let agent = context.header(http::header::USER_AGENT);
        let default = agent.split('/').next().unwrap_or_default();
        Ok(Self {
            dry_run,
            field_validation,
            named_validation: query.get("fieldValidation").is_some(),
            field_manager: named.unwrap_or(if default.is_empty() { "unknown" } else { default }).chars().take(MAX_MANAGER_BYTES).collect(),
            named_manager: named.is_some(),
            force: query.flag("force"),
        })
    }
}

impl RequestOptions for WriteParameters {
    /// A patch appears as the create or update that it amounts to.
    fn to_json(&self, operation: Operation) -> Value {
        let kind = if operation == Operation::Create { "CreateOptions" } else { "UpdateOptions" };
        let validation = self.named_validation.then(|| json!(format!("{:?}", self.field_validation)));
        options_json(
            kind,
            self.dry_run,
            [("fieldManager", self.named_manager.then(|| json!(self.field_manager))), ("fieldValidation", validation)],
        )
    }
}

/// Options of this kind, with those of `fields` that are set.
fn options_json<const N: usize>(kind: &str, dry_run: bool, fields: [(&str, Option<Value>); N]) -> Value {
    let common = [("kind", Some(json!(kind))), ("apiVersion", Some(json!("meta.k8s.io/v1"))), ("dryRun", dry_run.then(|| json!(["All"])))];
    Value::Object(common.into_iter().chain(fields).filter_map(|(name, value)| Some((name.to_owned(), value?))).collect())
}

/// Validates a field manager's name.
fn manager_errors(name: &str) -> Vec<FieldError> {
    let path = FieldPath::new("fieldManager");
    let is_printable = |letter: char| letter == ' ' || !(letter.is_control() || letter.is_whitespace());
    let mut errors = Vec::new();
    if name.len() > MAX_MANAGER_BYTES {
        errors.push(FieldError::too_long(&path, MAX_MANAGER_BYTES));
    }
    for (position, letter) in name.char_indices().filter(|(_, letter)| !is_printable(*letter)) {
        let why = format!("invalid character U+{:04X} (at position {position})", u32::from(letter));
        errors.push(FieldError::invalid(&path, name, why));
    }
    errors
}

/// Whether the `dryRun` values ask for a dry run. Invalid values are added to `errors`.
fn is_dry_run(given: &[String], errors: &mut Vec<FieldError>) -> bool {
    if given.iter().any(|value| value != "All") {
        errors.push(FieldError::not_supported(&FieldPath::new("dryRun"), given, &["All"]));
    }
    !given.is_empty()
}

/// The error for invalid options of this kind.
fn invalid_options(kind: &str, errors: Vec<FieldError>) -> Status {
    Status::invalid("meta.k8s.io", kind, "", errors)
}

/// Options of list and watch.
pub(crate) struct ListParameters {
    pub version: Freshness,
    pub limit: usize,
    pub continuation: Option<ContinueToken>,
    pub bookmarks: bool,
    /// `sendInitialEvents`: whether a watch starts with the existing objects.
    pub initial_events: Option<bool>,
    pub timeout_seconds: Option<u64>,
}

impl ListParameters {
    pub(crate) fn parse(query: &Query, watch: bool) -> Result<Self, Status> {
        let [limit, timeout] = ["limit", "timeoutSeconds"].map(|name| number(query, name));
        let (limit, timeout) = (limit?.unwrap_or(0).max(0), timeout?);
        let wrong = list_errors(query, watch);
        if !wrong.is_empty() {
            return Err(invalid_options("ListOptions", wrong));
        }
        let of_list = |wrong: String| Status::bad_request(format!("invalid resource version: {wrong}"));
        let revision = revision(query).map_err(|wrong| if watch { invalid_revision(wrong) } else { of_list(wrong) })?;
        let matching = query.get("resourceVersionMatch");
        let continuation = query.get("continue").map(ContinueToken::decode).transpose();
        let continuation = continuation.map_err(|why| Status::bad_request(format!("invalid continue token: {why}")))?;
        let initial_events = query.boolean("sendInitialEvents");
        // As in upstream's watch cache, `resourceVersion=0` ignores the limit.
        let limit = if revision == Some(0) && continuation.is_none() { 0 } else { limit };
        if !watch && continuation.is_some() && revision.is_some_and(|revision| revision > 0) {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
        }
        let version = match (revision, matching) {
            (Some(revision), Some("Exact")) => Freshness::Exact(revision),
            // For backward compatibility, a paginated list without `resourceVersionMatch` is exact.
            (Some(revision), None) if limit > 0 && !watch && revision > 0 => Freshness::Exact(revision),
            _ => at_least(revision),
        };
        Ok(Self {
            version,
            limit: usize::try_from(limit).unwrap_or(0),
            continuation,
            bookmarks: query.flag("allowWatchBookmarks"),
            initial_events,
            timeout_seconds: timeout.and_then(|seconds| u64::try_from(seconds).ok()).filter(|seconds| *seconds > 0),
        })
    }
}

/// Parses an optional integer parameter. Errors have the text of Go's `strconv`.
pub(crate) fn number(query: &Query, name: &str) -> Result<Option<i64>, Status> {
    let Some(text) = query.get(name) else { return Ok(None) };
    text.parse::<i64>().map(Some).map_err(|error| {
        let out_of_range = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
        let why = if out_of_range { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: {why}"))
    })
}

/// The freshness that a get requires. As upstream, the other list options are ignored.
pub(crate) fn get_version(query: &Query) -> Result<Freshness, Status> {
    revision(query).map(at_least).map_err(invalid_revision)
}

/// The error for an invalid `resourceVersion` in a get or watch. Lists have their own.
fn invalid_revision(wrong: String) -> Status {
    Status::custom(422, Reason::Invalid, wrong, None)
}

/// The freshness that a `resourceVersion` without `resourceVersionMatch` requires.
fn at_least(revision: Option<i64>) -> Freshness {
    match revision {
        None => Freshness::Latest,
        Some(0) => Freshness::Any,
        Some(revision) => Freshness::NotOlderThan(revision),
    }
}

fn revision(query: &Query) -> Result<Option<i64>, String> {
    let Some(text) = query.get("resourceVersion") else { return Ok(None) };
    let revision = text.parse::<i64>().ok().filter(|revision| *revision >= 0);
    let wrong =
        || FieldError::invalid(&FieldPath::new("resourceVersion"), text, format!("strconv.ParseUint: parsing {text:?}: invalid syntax"));
    revision.map(Some).ok_or_else(|| wrong().to_string())
}

/// Errors for conflicting options of a list or watch.
fn list_errors(query: &Query, watch: bool) -> Vec<FieldError> {
    const EXACT: &str = "Exact";
    const NOT_OLDER: &str = "NotOlderThan";
    let path = FieldPath::new("resourceVersionMatch");
    let [version, continuation, matching] = ["resourceVersion", "continue", "resourceVersionMatch"].map(|name| query.get(name));
    let sends_initial_events = query.boolean("sendInitialEvents").is_some();
    let forbid = |when: bool, path: &FieldPath, why: &str| when.then(|| FieldError::forbidden(path, why));
    let supported: &[&str] = if watch { &[NOT_OLDER] } else { &[EXACT, NOT_OLDER, ""] };
    let unknown = matching.filter(|matching| !supported.contains(matching));
    let unknown = unknown.map(|other| FieldError::not_supported(&path, other, supported));
    let why = "resourceVersionMatch is forbidden when continue is provided";
    let continued = forbid(matching.is_some() && continuation.is_some(), &path, why);
    let errors = if watch {
        let needs = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        let alone = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
        vec![
            forbid(sends_initial_events && matching != Some(NOT_OLDER), &path, needs),
            forbid(matching.is_some() && !sends_initial_events, &path, alone),
            unknown,
            continued,
        ]
    } else {
        let alone = "resourceVersionMatch is forbidden unless resourceVersion is provided";
        let exact_any = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
        vec![
            forbid(matching.is_some() && version.is_none(), &path, alone),
            continued,
            unknown,
            forbid(matching == Some(EXACT) && version == Some("0"), &path, exact_any),
            forbid(sends_initial_events, &FieldPath::new("sendInitialEvents"), "sendInitialEvents is forbidden for list"),
        ]
    };
    errors.into_iter().flatten().collect()
}

/// What happens to the objects that a deleted object owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    Orphan,
    Background,
    Foreground,
}

/// Options of a deletion.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteParameters {
    pub grace_seconds: Option<i64>,
    pub propagation: Option<Propagation>,
    /// The legacy form of `propagation`, if the client used it.
    pub orphan_dependents: Option<bool>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub dry_run: bool,
    /// A condition to add to the object's status in the same write.
    pub condition: Option<Value>,
    /// Whether the deletion has passed admission in another form, as an Eviction.
    pub is_admitted: bool,
}

impl RequestOptions for DeleteParameters {
    fn to_json(&self, _: Operation) -> Value {
        let preconditions = [("uid", &self.uid), ("resourceVersion", &self.resource_version)].into_iter();
        let preconditions: Map<_, _> = preconditions.filter_map(|(name, value)| Some((name.to_owned(), json!(value.as_ref()?)))).collect();
        let policy = self.propagation.filter(|_| self.orphan_dependents.is_none());
        let fields = [
            ("gracePeriodSeconds", self.grace_seconds.map(Value::from)),
            ("preconditions", (!preconditions.is_empty()).then(|| preconditions.into())),
            ("orphanDependents", self.orphan_dependents.map(Value::from)),
            ("propagationPolicy", policy.map(|policy| json!(format!("{policy:?}")))),
        ];
        options_json("DeleteOptions", self.dry_run, fields)
    }
}

const IGNORE_READ_ERRORS: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

impl DeleteParameters {
    /// Whether the client asks to delete an object that cannot be read.
    pub(crate) fn ignores_read_errors(query: &Query, body: &Value) -> bool {
        body[IGNORE_READ_ERRORS].as_bool().or_else(|| query.boolean(IGNORE_READ_ERRORS)) == Some(true)
    }

    /// The options of an ordinary deletion.
    pub(crate) fn parse(query: &Query, body: &Value) -> Result<Self, Status> {
        if Self::ignores_read_errors(query, body) {
            let detail = "is allowed only with DELETE of one object, try again after removing the option";
            return Err(invalid_options("DeleteOptions", vec![FieldError::invalid(&FieldPath::new(IGNORE_READ_ERRORS), true, detail)]));
        }
        Self::parse_fields(query, body)
    }

    /// The options for deleting an object that cannot be read. Those that need the object are refused.
    pub(crate) fn parse_for_unreadable(query: &Query, body: &Value) -> Result<Self, Status> {
        let this = Self::parse_fields(query, body)?;
        let given = [
            ("propagationPolicy", this.propagation.is_some() && this.orphan_dependents.is_none()),
            ("orphanDependents", this.orphan_dependents.is_some()),
            ("gracePeriodSeconds", this.grace_seconds.is_some()),
            ("preconditions", !body["preconditions"].is_null() || query.get("uid").or(query.get("resourceVersion")).is_some()),
        ];
        let refuse = |name| FieldError::invalid(&FieldPath::new(IGNORE_READ_ERRORS), true, format!("cannot be set together with .{name}"));
        let errors: Vec<_> = given.into_iter().filter(|(_, is_given)| *is_given).map(|(name, _)| refuse(name)).collect();
        if errors.is_empty() { Ok(this) } else { Err(invalid_options("DeleteOptions", errors)) }
    }

    /// Takes each option from the body if it is there, and otherwise from the query. Upstream ignores the query when there is a body, even
    /// `dryRun`.
    fn parse_fields(query: &Query, body: &Value) -> Result<Self, Status> {
        let grace_seconds = match body.get("gracePeriodSeconds").and_then(Value::as_i64) {
            None => number(query, "gracePeriodSeconds")?,
            given => given,
        };
        let (policy, orphan) = match (body["propagationPolicy"].as_str(), body["orphanDependents"].as_bool()) {
            (None, None) => (query.get("propagationPolicy"), query.boolean("orphanDependents")),
            given => given,
        };
        let path = FieldPath::new("propagationPolicy");
        let mut errors = Vec::new();
        if let (Some(policy), Some(_)) = (policy, orphan) {
            errors.push(FieldError::invalid(&path, policy, "orphanDependents and deletionPropagation cannot be both set"));
        }
        let propagation = match (policy, orphan) {
            (Some("Orphan"), _) | (None, Some(true)) => Some(Propagation::Orphan),
            (Some("Background"), _) | (None, Some(false)) => Some(Propagation::Background),
            (Some("Foreground"), _) => Some(Propagation::Foreground),
            (Some(other), _) => {
                errors.push(FieldError::not_supported(&path, other, &["Foreground", "Background", "Orphan", "nil"]));
                None
            }
            (None, None) => None,
        };
        let tried: Vec<String> = match body.get("dryRun").and_then(Value::as_array).filter(|values| !values.is_empty()) {
            Some(values) => values.iter().map(|value| value.as_str().unwrap_or_default().to_owned()).collect(),
            None => query.all("dryRun"),
        };
        let dry_run = is_dry_run(&tried, &mut errors);
        if !errors.is_empty() {
            return Err(invalid_options("DeleteOptions", errors));
        }
        let precondition = |name: &str| body.get("preconditions").and_then(|all| all.get(name)).and_then(Value::as_str).map(str::to_owned);
        Ok(Self {
            grace_seconds,
            propagation,
            orphan_dependents: orphan,
            uid: precondition("uid"),
            resource_version: precondition("resourceVersion"),
            dry_run,
            condition: None,
            is_admitted: false,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn a_get_reads_only_the_resource_version() {
        for (query, expected) in [
            ("", Freshness::Latest),
            ("resourceVersion=0&resourceVersionMatch=Exact", Freshness::Any),
            ("resourceVersionMatch=Newest&limit=-1&resourceVersion=7", Freshness::NotOlderThan(7)),
        ] {
            assert_eq!(get_version(&Query::parse(query)).unwrap(), expected, "{query}");
        }
    }

    #[test]
    fn invalid_versions_and_tokens_get_upstreams_errors() {
        let why = r#"resourceVersion: Invalid value: "x": strconv.ParseUint: parsing "x": invalid syntax"#;
        let of_list = |query: &str, watch: bool| ListParameters::parse(&Query::parse(query), watch).err().unwrap();
        for (err, code, expected) in [
            (get_version(&Query::parse("resourceVersion=x")).unwrap_err(), 422, why.to_owned()),
            (of_list("resourceVersion=x", true), 422, why.to_owned()),
            (of_list("resourceVersion=x", false), 400, format!("invalid resource version: {why}")),
        ] {
            assert_eq!((err.code(), err.message()), (code, expected.as_str()));
        }
        assert!(of_list("continue=x", false).message().starts_with("invalid continue token: continue key is not valid: "));
    }

    #[test]
    fn invalid_numbers_get_upstreams_errors() {
        for (query, words) in [
            ("limit=many", "strconv.ParseInt: parsing \"many\": invalid syntax"),
            ("limit=9223372036854775808&sendInitialEvents=true", "strconv.ParseInt: parsing \"9223372036854775808\": value out of range"),
            ("timeoutSeconds=5s", "strconv.ParseInt: parsing \"5s\": invalid syntax"),
        ] {
            let err = ListParameters::parse(&Query::parse(query), false).err().unwrap();
            assert_eq!((err.code(), err.message()), (400, words), "{query}");
        }
        let err = DeleteParameters::parse(&Query::parse("gracePeriodSeconds=x"), &Value::Null).unwrap_err();
        assert_eq!((err.code(), err.message()), (400, "strconv.ParseInt: parsing \"x\": invalid syntax"));
    }

    #[test]
    fn resource_version_zero_ignores_the_limit() {
        for (query, limit) in [
            ("limit=5", 5),
            ("limit=5&resourceVersion=7", 5),
            ("limit=5&resourceVersion=7&resourceVersionMatch=NotOlderThan", 5),
            ("limit=5&resourceVersion=0", 0),
            ("limit=5&resourceVersion=0&resourceVersionMatch=NotOlderThan", 0),
        ] {
            assert_eq!(ListParameters::parse(&Query::parse(query), false).unwrap().limit, limit, "{query}");
        }
    }

    #[test]
    fn conflicting_list_options_are_rejected() {
        let needs = "resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        for (watch, query, expected) in [
            (false, "resourceVersion=5&resourceVersionMatch=Exact", ""),
            (false, "resourceVersion=0&resourceVersionMatch=NotOlderThan&limit=5", ""),
            (
                false,
                "resourceVersionMatch=Exact",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided",
            ),
            (
                false,
                "resourceVersion=0&resourceVersionMatch=Exact",
                "resourceVersionMatch: Forbidden: resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
            ),
            (
                false,
                "resourceVersion=5&resourceVersionMatch=Newest",
                "resourceVersionMatch: Unsupported value: \"Newest\": supported values: \"Exact\", \"NotOlderThan\", \"\"",
            ),
            (
                false,
                "resourceVersion=5&resourceVersionMatch=Exact&continue=x",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden when continue is provided",
            ),
            (false, "sendInitialEvents=false", "sendInitialEvents: Forbidden: sendInitialEvents is forbidden for list"),
            (true, "sendInitialEvents=true&resourceVersionMatch=NotOlderThan", ""),
            (true, "sendInitialEvents=true", needs),
            (
                true,
                "resourceVersionMatch=NotOlderThan",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ),
            (
                true,
                "sendInitialEvents=true&resourceVersionMatch=Exact",
                &format!("{needs}|resourceVersionMatch: Unsupported value: \"Exact\": supported values: \"NotOlderThan\""),
            ),
        ] {
            let found = list_errors(&Query::parse(query), watch);
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>().join("|"), expected, "{query}");
        }
    }

    #[test]
    fn field_manager_names_must_be_short_and_printable() {
        let long = "x".repeat(MAX_MANAGER_BYTES + 1);
        for (name, expected) in [
            ("", ""),
            ("kubectl edit", ""),
            ("\u{e9}\u{7}", "fieldManager: Invalid value: \"\u{e9}\\x07\": invalid character U+0007 (at position 2)"),
            (long.as_str(), "fieldManager: Too long: may not be more than 128 bytes"),
        ] {
            let found: Vec<String> = manager_errors(name).iter().map(ToString::to_string).collect();
            assert_eq!(found.join("|"), expected, "{name}");
        }
    }

    #[test]
    fn invalid_delete_options_get_upstreams_errors() {
        for (body, expected) in [
            (
                json!({"propagationPolicy": "Never"}),
                "propagationPolicy: Unsupported value: \"Never\": supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
            ),
            (
                json!({"propagationPolicy": "Orphan", "orphanDependents": true}),
                "propagationPolicy: Invalid value: \"Orphan\": orphanDependents and deletionPropagation cannot be both set",
            ),
            (json!({"dryRun": ["Some"]}), "dryRun: Unsupported value: [\"Some\"]: supported values: \"All\""),
            (
                json!({"propagationPolicy": "Never", "orphanDependents": false, "dryRun": ["All", ""]}),
                "[propagationPolicy: Invalid value: \"Never\": orphanDependents and deletionPropagation cannot be both set, \
                 propagationPolicy: Unsupported value: \"Never\": supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\", \
                 dryRun: Unsupported value: [\"All\",\"\"]: supported values: \"All\"]",
            ),
        ] {
            let err = DeleteParameters::parse(&Query::default(), &body).unwrap_err();
            assert_eq!(err.message(), format!("DeleteOptions.meta.k8s.io \"\" is invalid: {expected}"));
        }
    }
}
