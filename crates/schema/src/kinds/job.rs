//! Validation and preparation of Jobs.

use std::collections::HashSet;

use serde_json::{Map, Value, json};
use tricorn_meta::json::{ensure_object, flag, text};
use tricorn_meta::{FieldError, Timestamp, names};

use super::network::validate_domain_path;
use super::pod;
use crate::validation::{ErrorList, Field, metadata, semantic_eq};

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

/// The labels of a Job's pods, legacy names first.
fn generated_labels<'a>(uid: &'a str, name: &'a str) -> [(&'static str, &'a str); 4] {
    [("controller-uid", uid), ("job-name", name), (UID_LABEL, uid), ("batch.kubernetes.io/job-name", name)]
}

/// Generates the selector and pod labels from the Job's UID, unless `manualSelector` is set.
pub(super) fn prepare(job: &mut Value) {
    if flag(job, "spec.manualSelector") {
        return;
    }
    let (uid, name) = (text(job, "metadata.uid").to_owned(), text(job, "metadata.name").to_owned());
    if uid.is_empty() {
        return;
    }
    // A name that is not a valid label value is also reported for the Job's labels if the template has labels, and only once otherwise.
    let inherits = names::label_value(&name).is_empty() || !Field::root(job).at("spec.template.metadata.labels").is_empty();
    if let Some(labels) = ensure_object(job, "spec.template.metadata.labels") {
        // Skip a name that is yet to be generated. Labels that the client set are kept, and validated later.
        for (key, value) in generated_labels(&uid, &name).into_iter().filter(|(_, value)| !value.is_empty()) {
            labels.entry(key).or_insert_with(|| json!(value));
        }
    }
    if inherits && job["metadata"].get("labels").is_none() {
        job["metadata"]["labels"] = job["spec"]["template"]["metadata"]["labels"].clone();
    }
    if let Some(labels) = ensure_object(job, "spec.selector.matchLabels") {
        labels.entry(UID_LABEL).or_insert_with(|| json!(uid));
    }
}

/// Validates what depends on the Job's name, and so does not apply to the template of a CronJob.
pub(super) fn validate_name_constraints(field: &Field<'_>, errors: &mut ErrorList) {
    validate_generated_selector(field, errors);
    validate_indexed_pod_name(field, errors);
}

/// Without `manualSelector`, the template must have the generated labels and the selector must match them.
fn validate_generated_selector(object: &Field<'_>, errors: &mut ErrorList) {
    let (spec, name) = (object.get("spec"), object.at("metadata.name"));
    let selector = spec.get("selector");
    if !spec.get("manualSelector").flag() && selector.is_set() && !object.at("metadata.uid").is_empty() {
        let own = generated_labels(object.at("metadata.uid").text(), name.text());
        let labels = spec.at("template.metadata.labels");
        for (key, expected) in own {
            let (path, message) = (labels.path.key(key), format!("must be '{expected}'"));
            match labels.value.get(key) {
                Some(given) if given != expected => errors.push(FieldError::invalid(&path, labels.value.clone(), message)),
                None if !expected.is_empty() => errors.push(FieldError::required(&path, message)),
                _ => {}
            }
        }
        let expected: Map<String, Value> = own.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
        let made = json!({"metadata": {"labels": expected}});
        if metadata::validate_and_parse_selector(&selector, &mut ErrorList::new()).is_some_and(|s| !s.matches_object(&made)) {
            selector.invalid("`selector` not auto-generated", errors);
        }
    }
}

/// The hostname of an indexed Job's pod is `NAME-INDEX`, which must be a DNS label.
fn validate_indexed_pod_name(object: &Field<'_>, errors: &mut ErrorList) {
    let (spec, name) = (object.get("spec"), object.at("metadata.name"));
    let completions = spec.get("completions").int().unwrap_or(0);
    if spec.get("completionMode").text() == "Indexed" && completions > 0 {
        let last = format!("{}-{}", name.text(), completions - 1);
        if !names::dns1123_label(&last).is_empty() {
            name.invalid(format!("will not able to create pod with invalid DNS label: {last}"), errors);
        }
    }
}

/// Validates a Job's spec.
pub(super) fn validate_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    validate_template_spec(spec, errors);
    let selector = spec.get("selector");
    if !selector.is_set() {
        selector.required("", errors);
    }
    if metadata::validate_and_parse_selector(&selector, errors).is_some_and(|s| !s.matches_object(spec.get("template").value)) {
        let labels = spec.at("template.metadata.labels");
        labels.invalid("`selector` does not match template `labels`", errors);
    }
}

/// Validates the parts of the spec that also apply to a CronJob's template, which has no selector yet.
pub(super) fn validate_template_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    validate_numbers(spec, errors);
    validate_indexes(spec, errors);
    validate_pod_failure_policy(spec, errors);
    validate_success_policy(spec, errors);
    let manager = spec.get("managedBy");
    if manager.is_set() {
        validate_domain_path(&manager, errors);
        manager.check_max_bytes(63, errors);
    }
    let replacement = spec.get("podReplacementPolicy");
    if spec.get("podFailurePolicy").is_set() {
        replacement.check_one_of_if_set(&["Failed"], errors);
    } else {
        replacement.check_one_of_if_set(&["Failed", "TerminatingOrFailed"], errors);
    }
    pod::validate_template(&spec.get("template"), errors);
    let policy = spec.at("template.spec.restartPolicy");
    match policy.text() {
        "Always" | "" => policy.required("valid values: \"OnFailure\", \"Never\"", errors),
        "OnFailure" if spec.get("podFailurePolicy").is_set() => {
            policy.invalid("only \"Never\" is supported when podFailurePolicy is specified", errors);
        }
        _ => policy.check_one_of_if_set(&["OnFailure", "Never"], errors),
    }
}

fn validate_numbers(spec: &Field<'_>, errors: &mut ErrorList) {
    let non_negative_fields = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    non_negative_fields.iter().for_each(|key| spec.get(key).check_non_negative(errors));
    if spec.get("maxFailedIndexes").is_set() && !spec.get("backoffLimitPerIndex").is_set() {
        spec.get("backoffLimitPerIndex").required("when maxFailedIndexes is specified", errors);
    }
    spec.get("completionMode").check_one_of_if_set(&["NonIndexed", "Indexed"], errors);
}

const PARALLELISM_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
/// Above this many completions, a Job with `backoffLimitPerIndex` has lower limits, so that its failed indexes fit in the status.
const COMPLETIONS_SOFT_LIMIT: i64 = 100_000;
const HIGH_COMPLETIONS_PARALLELISM_MAX: i64 = 10_000;

fn validate_indexes(spec: &Field<'_>, errors: &mut ErrorList) {
    let (completions, parallelism, failed) = (spec.get("completions"), spec.get("parallelism"), spec.get("maxFailedIndexes"));
    let each = spec.get("backoffLimitPerIndex");
    if spec.get("completionMode").text() != "Indexed" {
        for field in [each, failed].iter().filter(|field| field.is_set()) {
            field.invalid("requires indexed completion mode", errors);
        }
        return;
    }
    if !completions.is_set() {
        completions.required("when completion mode is Indexed", errors);
    }
    let above = |field: &Field<'_>, max: i64| field.int().is_some_and(|n| n > max);
    if above(&parallelism, PARALLELISM_MAX) {
        parallelism.invalid(format!("must be less than or equal to {PARALLELISM_MAX} when completion mode is Indexed"), errors);
    }
    if completions.int().is_some_and(|all| above(&failed, all)) {
        failed.invalid("must be less than or equal to completions", errors);
    }
    if above(&failed, FAILED_INDEXES_MAX) {
        failed.invalid(format!("must be less than or equal to {FAILED_INDEXES_MAX}"), errors);
    }
    if above(&completions, COMPLETIONS_SOFT_LIMIT) && each.is_set() {
        if !failed.is_set() {
            failed.required(&format!("must be specified when completions is above {COMPLETIONS_SOFT_LIMIT}"), errors);
        }
        for field in [parallelism, failed].iter().filter(|field| above(field, HIGH_COMPLETIONS_PARALLELISM_MAX)) {
            let message = format!(
                "must be less than or equal to {HIGH_COMPLETIONS_PARALLELISM_MAX} when completions are above {COMPLETIONS_SOFT_LIMIT} and used with backoff limit per index"
            );
            field.invalid(message, errors);
        }
    }
}

fn validate_pod_failure_policy(spec: &Field<'_>, errors: &mut ErrorList) {
    let rules = spec.at("podFailurePolicy.rules");
    rules.check_max_items(20, errors);
    // Each rule scans all containers, and a longer list has already been rejected.
    for rule in rules.items().take(100) {
        let (action, codes, conditions) = (rule.get("action"), rule.get("onExitCodes"), rule.get("onPodConditions"));
        match action.text() {
            "" => action.required("valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]", errors),
            "FailIndex" if !spec.get("backoffLimitPerIndex").is_set() => {
                action.invalid("requires the backoffLimitPerIndex to be set", errors);
            }
            _ => action.check_one_of_if_set(&["Count", "FailIndex", "FailJob", "Ignore"], errors),
        }
        if codes.is_set() {
            validate_exit_codes(&codes, spec, errors);
        }
        conditions.check_max_items(20, errors);
        for pattern in conditions.items() {
            let status = pattern.get("status");
            pattern.get("type").check_format(names::qualified_name, errors);
            if status.is_empty() {
                status.required("valid values: [\"False\" \"True\" \"Unknown\"]", errors);
            }
            status.check_one_of_if_set(&["False", "True", "Unknown"], errors);
        }
        let problem = match (codes.is_set(), conditions.is_empty()) {
            (true, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        invalid_without_value(&rule, problem, errors);
    }
}

/// Reports an `Invalid` error without a value, for a problem that spans several child fields.
fn invalid_without_value(field: &Field<'_>, problem: impl Into<String>, errors: &mut ErrorList) {
    let mut error = FieldError::invalid(&field.path, "", problem);
    error.bad_value = None;
    errors.push(error);
}

fn validate_exit_codes(field: &Field<'_>, spec: &Field<'_>, errors: &mut ErrorList) {
    let (operator, container, values) = (field.get("operator"), field.get("containerName"), field.get("values"));
    if operator.is_empty() {
        operator.required("valid values: [\"In\" \"NotIn\"]", errors);
    } else {
        operator.check_one_of_if_set(&["In", "NotIn"], errors);
    }
    let lists = ["containers", "initContainers"].map(|list| spec.at("template.spec").get(list));
    let known = lists.iter().flat_map(Field::items).any(|c| c.get("name").text() == container.text());
    if container.is_set() && !known {
        container.invalid("must be one of the container or initContainer names in the pod template", errors);
    }
    if values.is_empty() {
        values.invalid_with_value(json!([]), "at least one value is required", errors);
    }
    values.check_max_items(255, errors);
    let mut seen = HashSet::new();
    for value in values.items() {
        let code = value.int().unwrap_or(0);
        if operator.text() == "In" && code == 0 {
            value.invalid("must not be 0 for the In operator", errors);
        }
        if !seen.insert(code) {
            value.duplicate(errors);
        }
    }
    if !values.items().is_sorted_by_key(|value| value.int().unwrap_or(0)) {
        values.invalid("must be ordered", errors);
    }
}

fn validate_success_policy(spec: &Field<'_>, errors: &mut ErrorList) {
    let policy = spec.get("successPolicy");
    if !policy.is_set() {
        return;
    }
    if spec.get("completionMode").text() != "Indexed" {
        return policy.invalid("requires indexed completion mode", errors);
    }
    let rules = policy.get("rules");
    if rules.is_empty() {
        return rules.required("at least one rules must be specified when the successPolicy is specified", errors);
    }
    rules.check_max_items(20, errors);
    let completions = spec.get("completions").int().unwrap_or(0);
    for rule in rules.items() {
        let (indexes, count) = (rule.get("succeededIndexes"), rule.get("succeededCount"));
        if !indexes.is_set() && !count.is_set() {
            rule.required("at least one of succeededCount or succeededIndexes must be specified", errors);
        }
        let mut most = None;
        if indexes.is_set() {
            match count_indexes(indexes.text(), completions) {
                Ok(total) => most = Some(total),
                Err(wrong) => indexes.invalid(format!("error parsing succeededIndexes: {wrong}"), errors),
            }
        }
        count.check_non_negative(errors);
        let Some(n) = count.int() else { continue };
        if n > completions {
            count.invalid(format!("must be less than or equal to {completions} (the number of specified completions)"), errors);
        }
        if most.is_some_and(|most| n > most) {
            let most = most.unwrap_or(0);
            count.invalid(
                format!("must be less than or equal to {most} (the number of indexes in the specified succeededIndexes field)"),
                errors,
            );
        }
    }
}

/// Counts the indexes in a list such as `1,3-5`.
fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let (mut total, mut last): (i64, Option<i64>) = (0, None);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, end) = parse_interval(part, completions)?;
        if let Some(last) = last.filter(|last| first <= *last) {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}

/// Parses `3-5` or `3` into its first and last index.
fn parse_interval(text: &str, completions: i64) -> Result<(i64, i64), String> {
    let number = |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(n) if n >= completions => Err(format!("too large index: {text:?}")),
        Ok(n) => Ok(n),
    };
    let Some((first, end)) = text.split_once('-') else { return number(text).map(|n| (n, n)) };
    if end.contains('-') {
        let message = "violates the requirement that an index interval can have at most two parts separated by '-'";
        return Err(format!("the fragment {text:?} {message}"));
    }
    let (first, end) = (number(first)?, number(end)?);
    if first >= end {
        return Err(format!("non-increasing order, previous: {first}, current: {end}"));
    }
    Ok((first, end))
}

/// Validates immutable fields.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    for key in ["selector", "completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"] {
        spec.get(key).check_immutable(&old_spec.get(key), errors);
    }
    let (completions, indexed) = (spec.get("completions"), spec.get("completionMode").text() == "Indexed");
    if completions.value != old_spec.get("completions").value {
        if !indexed {
            completions.invalid("field is immutable", errors);
        } else if completions.is_set() && completions.value != spec.get("parallelism").value {
            completions.invalid("can only be modified in tandem with spec.parallelism", errors);
        }
    }
    validate_name_constraints(object, errors);
    // A suspended Job without active pods can still change its scheduling directives and resources.
    let (status, template, was) = (old_object.get("status"), spec.get("template"), old_spec.get("template"));
    let is_idle = !status.get("startTime").is_set() || has_condition(&status, "Suspended");
    if old_spec.get("suspend").flag() && is_idle && status.get("active").int().unwrap_or(0) == 0 {
        let new = pod::revert_mutable_template_fields(template.value, was.value);
        if !semantic_eq(new.get("spec").unwrap_or(&Value::Null), was.get("spec").value) {
            template.get("spec").invalid("field is immutable", errors);
        } else if !semantic_eq(&new["metadata"], was.get("metadata").value) {
            template.invalid("field is immutable", errors);
        }
    } else {
        template.check_immutable(&was, errors);
    }
}

/// Whether the status has the condition with status `True`.
fn has_condition(status: &Field<'_>, condition: &str) -> bool {
    status.get("conditions").items().any(|c| c.get("type").text() == condition && c.get("status").text() == "True")
}

/// Validates a status update, which can also come from an external controller (`managedBy`). A finished Job must stay finished, with
/// consistent conditions.
pub(super) fn validate_status(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (spec, status, old_status) = (object.get("spec"), object.get("status"), old_object.get("status"));
    validate_counts(&spec, &status, &old_status, errors);
    validate_index_status(&spec, &status, errors);
    validate_terminal_conditions(&status, &old_status, errors);
    validate_finished(&spec, &status, errors);
    validate_times(&spec, &status, &old_status, errors);
}

fn validate_counts(spec: &Field<'_>, status: &Field<'_>, old_status: &Field<'_>, errors: &mut ErrorList) {
    for key in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(key).check_non_negative(errors);
    }
    let number = |of: &Field<'_>, key: &str| of.get(key).int().unwrap_or(0);
    if status.get("ready").int().is_some_and(|ready| ready > number(status, "active")) {
        status.get("ready").invalid("cannot set more ready pods than active", errors);
    }
    // Scaling down an elastic indexed Job can reduce `succeeded`.
    let indexed = spec.get("completionMode").text() == "Indexed";
    let shrinks = indexed && spec.get("completions").value == spec.get("parallelism").value;
    for key in ["failed", "succeeded"] {
        let count = number(status, key);
        if count < number(old_status, key) && !(shrinks && key == "succeeded") {
            status.get(key).invalid_with_value(count, format!("cannot decrease the {key} counter"), errors);
        }
    }
    let mut seen = HashSet::new();
    for uid in ["succeeded", "failed"].map(|key| status.get("uncountedTerminatedPods").get(key)).iter().flat_map(Field::items) {
        if uid.is_empty() {
            uid.invalid("must not be empty", errors);
        } else {
            uid.check_unique(&mut seen, errors);
        }
    }
}

/// Validates `completedIndexes` and `failedIndexes`, which must not overlap.
fn validate_index_status(spec: &Field<'_>, status: &Field<'_>, errors: &mut ErrorList) {
    let [completed, failed] = ["completedIndexes", "failedIndexes"].map(|key| status.get(key));
    if !completed.is_empty() && spec.get("completionMode").text() != "Indexed" {
        completed.invalid("cannot set non-empty completedIndexes when non-indexed completion mode", errors);
    }
    let by_index = spec.get("backoffLimitPerIndex").is_set();
    if failed.is_set() && !by_index {
        failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null", errors);
    }
    let Some(completions) = spec.get("completions").int() else { return };
    for (key, field, is_read) in [("completedIndexes", &completed, true), ("failedIndexes", &failed, by_index)] {
        if let (true, Err(problem)) = (is_read, count_indexes(field.text(), completions)) {
            field.invalid(format!("error parsing {key}: {problem}"), errors);
        }
    }
    if let Some(index) = common_index(completed.text(), failed.text(), completions) {
        failed.invalid(format!("failedIndexes and completedIndexes overlap at index: {index}"), errors);
    }
}

/// The first index that two lists such as `1,3-5` share. Invalid parts are ignored.
fn common_index(one: &str, other: &str, completions: i64) -> Option<i64> {
    let read = |text: &str| text.split(',').filter_map(|part| parse_interval(part, completions).ok()).collect::<Vec<_>>();
    let (one, other) = (read(one), read(other));
    let (mut i, mut k) = (0, 0);
    while let (Some(a), Some(b)) = (one.get(i), other.get(k)) {
        if a.0 <= b.1 && b.0 <= a.1 {
            return Some(a.0.max(b.0));
        }
        if a.0 < b.0 {
            i += 1;
        } else {
            k += 1;
        }
    }
    None
}

/// A finished Job must have a start time, and no active, terminating or uncounted pods.
fn validate_finished(spec: &Field<'_>, status: &Field<'_>, errors: &mut ErrorList) {
    if !has_condition(status, "Complete") && !has_condition(status, "Failed") {
        return;
    }
    for key in ["active", "terminating"] {
        let count = status.get(key);
        if count.int().is_some_and(|n| n > 0) {
            count.invalid(format!("{key}>0 is invalid for finished job"), errors);
        }
    }
    // A suspended Job with zero completions completes without starting.
    let is_idle = spec.get("suspend").flag() && spec.get("completions").int() == Some(0);
    if !status.get("startTime").is_set() && !is_idle {
        status.get("startTime").required("startTime is required for finished job", errors);
    }
    let uncounted = status.get("uncountedTerminatedPods");
    if ["succeeded", "failed"].iter().any(|key| !uncounted.get(key).is_empty()) {
        uncounted.invalid("must be empty for finished job", errors);
    }
}

fn validate_terminal_conditions(status: &Field<'_>, old_status: &Field<'_>, errors: &mut ErrorList) {
    let conditions = status.get("conditions");
    let [complete, failed, failing, criteria_met] =
        ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"].map(|kind| has_condition(status, kind));
    for (problem, message) in [
        (complete && failed, "cannot set Complete=True and Failed=true conditions"),
        (complete && failing, "cannot set Complete=True and FailureTarget=true conditions"),
        (failed && !failing, "cannot set Failed=True condition without the FailureTarget=true condition"),
        (complete && !criteria_met, "cannot set Complete=True condition without the SuccessCriteriaMet=true condition"),
        (criteria_met && failed, "cannot set SuccessCriteriaMet=True and Failed=true conditions"),
        (criteria_met && failing, "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions"),
    ] {
        if problem {
            invalid_without_value(&conditions, message, errors);
        }
    }
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if has_condition(old_status, kind) && !has_condition(status, kind) {
            invalid_without_value(&conditions, format!("cannot disable the terminal {kind}=True condition"), errors);
        }
    }
    if has_condition(old_status, "SuccessCriteriaMet") && !criteria_met {
        invalid_without_value(&conditions, "cannot disable the SuccessCriteriaMet=True condition", errors);
    }
}

fn validate_times(spec: &Field<'_>, status: &Field<'_>, old_status: &Field<'_>, errors: &mut ErrorList) {
    let [start, end] = ["startTime", "completionTime"].map(|key| status.get(key));
    let [started, ended] = ["startTime", "completionTime"].map(|key| old_status.get(key));
    match (end.is_set(), has_condition(status, "Complete")) {
        (true, false) => end.invalid("cannot set completionTime when there is no Complete=True condition", errors),
        (false, true) => end.required("completionTime is required for Complete jobs", errors),
        _ => {}
    }
    if let (Some(start), Some(time)) = (Timestamp::parse(start.text()), Timestamp::parse(end.text()))
        && time.seconds_since(start) < 0
    {
        end.invalid("must be equal to or after `startTime`", errors);
    }
    if end.is_set() && ended.is_set() {
        end.check_immutable(&ended, errors);
    }
    let resumes = has_condition(old_status, "Suspended") && !has_condition(status, "Suspended");
    if started.is_set() && start.value != started.value && !spec.get("suspend").flag() && !resumes {
        start.invalid("field is immutable for unsuspended job once set", errors);
    }
}
