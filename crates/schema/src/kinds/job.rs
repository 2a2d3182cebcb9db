//! Jobs.

use std::collections::HashSet;

use serde_json::{Map, Value, json};
use tricorn_meta::json::{ensure_object, flag, text};
use tricorn_meta::{FieldError, Timestamp, names};

use super::check::{At, Errors, same};
use super::network::domain_path;
use super::{metadata, pod};

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

/// The labels of a Job's pods, older names first.
fn own_labels<'a>(uid: &'a str, name: &'a str) -> [(&'static str, &'a str); 4] {
    [("controller-uid", uid), ("job-name", name), (UID_LABEL, uid), ("batch.kubernetes.io/job-name", name)]
}

/// Jobs select their pods by a label that carries their own UID, unless the writer took that on.
pub(super) fn prepare(job: &mut Value) {
    if flag(job, "spec.manualSelector") {
        return;
    }
    let (uid, name) = (text(job, "metadata.uid").to_owned(), text(job, "metadata.name").to_owned());
    if uid.is_empty() {
        return;
    }
    // A name that cannot be a label is complained of where the writer has labels, and once if he has none.
    let inherits = names::label_value(&name).is_empty() || !At::root(job).at("spec.template.metadata.labels").is_empty();
    if let Some(labels) = ensure_object(job, "spec.template.metadata.labels") {
        // Where a name is still to be generated, nothing can be said of it. Labels that the writer chose are judged later.
        for (key, value) in own_labels(&uid, &name).into_iter().filter(|(_, value)| !value.is_empty()) {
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

/// The rules for a Job that are about its name, and that the template of a CronJob is not held to.
pub(super) fn by_name(at: &At<'_>, errors: &mut Errors) {
    generated(at, errors);
    last_pod(at, errors);
}

/// Unless the writer chooses the selector, the pods have the labels that name their Job.
fn generated(at: &At<'_>, errors: &mut Errors) {
    let (spec, name) = (at.get("spec"), at.at("metadata.name"));
    let selector = spec.get("selector");
    if !spec.get("manualSelector").flag() && selector.is_set() && !at.at("metadata.uid").is_empty() {
        let own = own_labels(at.at("metadata.uid").text(), name.text());
        let labels = spec.at("template.metadata.labels");
        for (key, expected) in own {
            let (path, words) = (labels.path.key(key), format!("must be '{expected}'"));
            match labels.value.get(key) {
                Some(given) if given != expected => errors.push(FieldError::invalid(&path, labels.value.clone(), words)),
                None if !expected.is_empty() => errors.push(FieldError::required(&path, words)),
                _ => {}
            }
        }
        let expected: Map<String, Value> = own.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
        let made = json!({"metadata": {"labels": expected}});
        if metadata::readable(&selector, &mut Errors::new()).is_some_and(|s| !s.matches_object(&made)) {
            selector.invalid("`selector` not auto-generated", errors);
        }
    }
}

/// The pods of an indexed Job have their index behind its name, and are called so on the network.
fn last_pod(at: &At<'_>, errors: &mut Errors) {
    let (spec, name) = (at.get("spec"), at.at("metadata.name"));
    let completions = spec.get("completions").int().unwrap_or(0);
    if spec.get("completionMode").text() == "Indexed" && completions > 0 {
        let last = format!("{}-{}", name.text(), completions - 1);
        if !names::dns1123_label(&last).is_empty() {
            name.invalid(format!("will not able to create pod with invalid DNS label: {last}"), errors);
        }
    }
}

/// The rules for a Job's spec.
pub(super) fn rules(spec: &At<'_>, errors: &mut Errors) {
    template_rules(spec, errors);
    let selector = spec.get("selector");
    if !selector.is_set() {
        selector.required("", errors);
    }
    if metadata::readable(&selector, errors).is_some_and(|s| !s.matches_object(spec.get("template").value)) {
        let labels = spec.at("template.metadata.labels");
        labels.invalid("`selector` does not match template `labels`", errors);
    }
}

/// The rules that the spec has in a CronJob's template too, which selects nothing yet.
pub(super) fn template_rules(spec: &At<'_>, errors: &mut Errors) {
    numbers(spec, errors);
    indexes(spec, errors);
    failures(spec, errors);
    successes(spec, errors);
    let manager = spec.get("managedBy");
    if manager.is_set() {
        domain_path(&manager, errors);
        manager.at_most_bytes(63, errors);
    }
    let replacement = spec.get("podReplacementPolicy");
    if spec.get("podFailurePolicy").is_set() {
        replacement.one_of(&["Failed"], errors);
    } else {
        replacement.one_of(&["Failed", "TerminatingOrFailed"], errors);
    }
    pod::template(&spec.get("template"), errors);
    let policy = spec.at("template.spec.restartPolicy");
    match policy.text() {
        "Always" | "" => policy.required("valid values: \"OnFailure\", \"Never\"", errors),
        "OnFailure" if spec.get("podFailurePolicy").is_set() => {
            policy.invalid("only \"Never\" is supported when podFailurePolicy is specified", errors);
        }
        _ => policy.one_of(&["OnFailure", "Never"], errors),
    }
}

fn numbers(spec: &At<'_>, errors: &mut Errors) {
    let none_negative = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    none_negative.iter().for_each(|key| spec.get(key).not_negative(errors));
    if spec.get("maxFailedIndexes").is_set() && !spec.get("backoffLimitPerIndex").is_set() {
        spec.get("backoffLimitPerIndex").required("when maxFailedIndexes is specified", errors);
    }
    spec.get("completionMode").one_of(&["NonIndexed", "Indexed"], errors);
}

const PARALLELISM_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
/// Above so many completions a Job that counts failures index by index may not keep all of them in mind.
const COMPLETIONS_MANY: i64 = 100_000;
const WITH_MANY_MAX: i64 = 10_000;

fn indexes(spec: &At<'_>, errors: &mut Errors) {
    let (completions, parallelism, failed) = (spec.get("completions"), spec.get("parallelism"), spec.get("maxFailedIndexes"));
    let each = spec.get("backoffLimitPerIndex");
    if spec.get("completionMode").text() != "Indexed" {
        for at in [each, failed].iter().filter(|at| at.is_set()) {
            at.invalid("requires indexed completion mode", errors);
        }
        return;
    }
    if !completions.is_set() {
        completions.required("when completion mode is Indexed", errors);
    }
    let above = |at: &At<'_>, max: i64| at.int().is_some_and(|n| n > max);
    if above(&parallelism, PARALLELISM_MAX) {
        parallelism.invalid(format!("must be less than or equal to {PARALLELISM_MAX} when completion mode is Indexed"), errors);
    }
    if completions.int().is_some_and(|all| above(&failed, all)) {
        failed.invalid("must be less than or equal to completions", errors);
    }
    if above(&failed, FAILED_INDEXES_MAX) {
        failed.invalid(format!("must be less than or equal to {FAILED_INDEXES_MAX}"), errors);
    }
    if above(&completions, COMPLETIONS_MANY) && each.is_set() {
        if !failed.is_set() {
            failed.required(&format!("must be specified when completions is above {COMPLETIONS_MANY}"), errors);
        }
        for at in [parallelism, failed].iter().filter(|at| above(at, WITH_MANY_MAX)) {
            let words = format!(
                "must be less than or equal to {WITH_MANY_MAX} when completions are above {COMPLETIONS_MANY} and used with backoff limit per index"
            );
            at.invalid(words, errors);
        }
    }
}

/// What a pod's failure means to the Job.
fn failures(spec: &At<'_>, errors: &mut Errors) {
    let rules = spec.at("podFailurePolicy.rules");
    rules.at_most_items(20, errors);
    // Each is looked for among all containers, and too many are refused already.
    for rule in rules.items().take(100) {
        let (action, codes, conditions) = (rule.get("action"), rule.get("onExitCodes"), rule.get("onPodConditions"));
        match action.text() {
            "" => action.required("valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]", errors),
            "FailIndex" if !spec.get("backoffLimitPerIndex").is_set() => {
                action.invalid("requires the backoffLimitPerIndex to be set", errors);
            }
            _ => action.one_of(&["Count", "FailIndex", "FailJob", "Ignore"], errors),
        }
        if codes.is_set() {
            exit_codes(&codes, spec, errors);
        }
        conditions.at_most_items(20, errors);
        for pattern in conditions.items() {
            let status = pattern.get("status");
            pattern.get("type").named(names::qualified_name, errors);
            if status.is_empty() {
                status.required("valid values: [\"False\" \"True\" \"Unknown\"]", errors);
            }
            status.one_of(&["False", "True", "Unknown"], errors);
        }
        let wrong = match (codes.is_set(), conditions.is_empty()) {
            (true, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        whole(&rule, wrong, errors);
    }
}

/// Complains about several parts of a field at once, and shows none of them.
fn whole(at: &At<'_>, wrong: impl Into<String>, errors: &mut Errors) {
    let mut error = FieldError::invalid(&at.path, "", wrong);
    error.bad_value = None;
    errors.push(error);
}

fn exit_codes(at: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let (operator, container, values) = (at.get("operator"), at.get("containerName"), at.get("values"));
    if operator.is_empty() {
        operator.required("valid values: [\"In\" \"NotIn\"]", errors);
    } else {
        operator.one_of(&["In", "NotIn"], errors);
    }
    let lists = ["containers", "initContainers"].map(|list| spec.at("template.spec").get(list));
    let known = lists.iter().flat_map(At::items).any(|c| c.get("name").text() == container.text());
    if container.is_set() && !known {
        container.invalid("must be one of the container or initContainer names in the pod template", errors);
    }
    if values.is_empty() {
        values.invalid_as(json!([]), "at least one value is required", errors);
    }
    values.at_most_items(255, errors);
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

/// Which indexes are enough.
fn successes(spec: &At<'_>, errors: &mut Errors) {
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
    rules.at_most_items(20, errors);
    let completions = spec.get("completions").int().unwrap_or(0);
    for rule in rules.items() {
        let (indexes, count) = (rule.get("succeededIndexes"), rule.get("succeededCount"));
        if !indexes.is_set() && !count.is_set() {
            rule.required("at least one of succeededCount or succeededIndexes must be specified", errors);
        }
        let mut most = None;
        if indexes.is_set() {
            match intervals(indexes.text(), completions) {
                Ok(total) => most = Some(total),
                Err(wrong) => indexes.invalid(format!("error parsing succeededIndexes: {wrong}"), errors),
            }
        }
        count.not_negative(errors);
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

/// How many indexes `1,3-5` stands for.
fn intervals(text: &str, completions: i64) -> Result<i64, String> {
    let (mut total, mut last): (i64, Option<i64>) = (0, None);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, end) = interval(part, completions)?;
        if let Some(last) = last.filter(|last| first <= *last) {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}

/// The first and the last of the indexes that `3-5` or `3` stands for.
fn interval(text: &str, completions: i64) -> Result<(i64, i64), String> {
    let number = |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(n) if n >= completions => Err(format!("too large index: {text:?}")),
        Ok(n) => Ok(n),
    };
    let Some((first, end)) = text.split_once('-') else { return number(text).map(|n| (n, n)) };
    if end.contains('-') {
        let words = "violates the requirement that an index interval can have at most two parts separated by '-'";
        return Err(format!("the fragment {text:?} {words}"));
    }
    let (first, end) = (number(first)?, number(end)?);
    if first >= end {
        return Err(format!("non-increasing order, previous: {first}, current: {end}"));
    }
    Ok((first, end))
}

/// What of a Job may not change.
pub(super) fn change(at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (spec, then) = (at.get("spec"), before.get("spec"));
    for key in ["selector", "completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"] {
        spec.get(key).unchanged(&then.get(key), errors);
    }
    let (completions, indexed) = (spec.get("completions"), spec.get("completionMode").text() == "Indexed");
    if completions.value != then.get("completions").value {
        if !indexed {
            completions.invalid("field is immutable", errors);
        } else if completions.is_set() && completions.value != spec.get("parallelism").value {
            completions.invalid("can only be modified in tandem with spec.parallelism", errors);
        }
    }
    by_name(at, errors);
    // A Job that is suspended and has no pods may still be told where to run, and on how much.
    let (status, template, was) = (before.get("status"), spec.get("template"), then.get("template"));
    let stands_still = !status.get("startTime").is_set() || has(&status, "Suspended");
    if then.get("suspend").flag() && stands_still && status.get("active").int().unwrap_or(0) == 0 {
        let new = pod::replaced(template.value, was.value);
        if !same(new.get("spec").unwrap_or(&Value::Null), was.get("spec").value) {
            template.get("spec").invalid("field is immutable", errors);
        } else if !same(&new["metadata"], was.get("metadata").value) {
            template.invalid("field is immutable", errors);
        }
    } else {
        template.unchanged(&was, errors);
    }
}

/// Whether a status has a condition that holds.
fn has(status: &At<'_>, condition: &str) -> bool {
    status.get("conditions").items().any(|c| c.get("type").text() == condition && c.get("status").text() == "True")
}

/// The rules for a Job's status, which is not for our own controller alone to write: a Job ends once, and says how.
pub(super) fn status(at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (spec, status, then) = (at.get("spec"), at.get("status"), before.get("status"));
    counts(&spec, &status, &then, errors);
    outcomes(&spec, &status, errors);
    ends(&status, &then, errors);
    rests(&spec, &status, errors);
    times(&spec, &status, &then, errors);
}

fn counts(spec: &At<'_>, status: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    for key in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(key).not_negative(errors);
    }
    let number = |of: &At<'_>, key: &str| of.get(key).int().unwrap_or(0);
    if status.get("ready").int().is_some_and(|ready| ready > number(status, "active")) {
        status.get("ready").invalid("cannot set more ready pods than active", errors);
    }
    // What an indexed Job counts goes when it is made smaller.
    let indexed = spec.get("completionMode").text() == "Indexed";
    let shrinks = indexed && spec.get("completions").value == spec.get("parallelism").value;
    for key in ["failed", "succeeded"] {
        let count = number(status, key);
        if count < number(then, key) && !(shrinks && key == "succeeded") {
            status.get(key).invalid_as(count, format!("cannot decrease the {key} counter"), errors);
        }
    }
    let mut seen = HashSet::new();
    for uid in ["succeeded", "failed"].map(|key| status.get("uncountedTerminatedPods").get(key)).iter().flat_map(At::items) {
        if uid.is_empty() {
            uid.invalid("must not be empty", errors);
        } else {
            uid.unique(&mut seen, errors);
        }
    }
}

/// An index has succeeded or failed, not both.
fn outcomes(spec: &At<'_>, status: &At<'_>, errors: &mut Errors) {
    let [completed, failed] = ["completedIndexes", "failedIndexes"].map(|key| status.get(key));
    if !completed.is_empty() && spec.get("completionMode").text() != "Indexed" {
        completed.invalid("cannot set non-empty completedIndexes when non-indexed completion mode", errors);
    }
    let by_index = spec.get("backoffLimitPerIndex").is_set();
    if failed.is_set() && !by_index {
        failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null", errors);
    }
    let Some(completions) = spec.get("completions").int() else { return };
    for (key, at, is_read) in [("completedIndexes", &completed, true), ("failedIndexes", &failed, by_index)] {
        if let (true, Err(wrong)) = (is_read, intervals(at.text(), completions)) {
            at.invalid(format!("error parsing {key}: {wrong}"), errors);
        }
    }
    if let Some(index) = common_index(completed.text(), failed.text(), completions) {
        failed.invalid(format!("failedIndexes and completedIndexes overlap at index: {index}"), errors);
    }
}

/// The first index that two texts such as `1,3-5` both stand for. Parts that make no sense stand for none.
fn common_index(one: &str, other: &str, completions: i64) -> Option<i64> {
    let read = |text: &str| text.split(',').filter_map(|part| interval(part, completions).ok()).collect::<Vec<_>>();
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

/// A Job that has ended has begun, and has no pods that go on or are still to be counted.
fn rests(spec: &At<'_>, status: &At<'_>, errors: &mut Errors) {
    if !has(status, "Complete") && !has(status, "Failed") {
        return;
    }
    for key in ["active", "terminating"] {
        let count = status.get(key);
        if count.int().is_some_and(|n| n > 0) {
            count.invalid(format!("{key}>0 is invalid for finished job"), errors);
        }
    }
    // Where there is nothing to do, a suspended Job is complete before it begins.
    let is_idle = spec.get("suspend").flag() && spec.get("completions").int() == Some(0);
    if !status.get("startTime").is_set() && !is_idle {
        status.get("startTime").required("startTime is required for finished job", errors);
    }
    let uncounted = status.get("uncountedTerminatedPods");
    if ["succeeded", "failed"].iter().any(|key| !uncounted.get(key).is_empty()) {
        uncounted.invalid("must be empty for finished job", errors);
    }
}

fn ends(status: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    let conditions = status.get("conditions");
    let [complete, failed, failing, enough] = ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"].map(|kind| has(status, kind));
    for (wrong, words) in [
        (complete && failed, "cannot set Complete=True and Failed=true conditions"),
        (complete && failing, "cannot set Complete=True and FailureTarget=true conditions"),
        (failed && !failing, "cannot set Failed=True condition without the FailureTarget=true condition"),
        (complete && !enough, "cannot set Complete=True condition without the SuccessCriteriaMet=true condition"),
        (enough && failed, "cannot set SuccessCriteriaMet=True and Failed=true conditions"),
        (enough && failing, "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions"),
    ] {
        if wrong {
            whole(&conditions, words, errors);
        }
    }
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if has(then, kind) && !has(status, kind) {
            whole(&conditions, format!("cannot disable the terminal {kind}=True condition"), errors);
        }
    }
    if has(then, "SuccessCriteriaMet") && !enough {
        whole(&conditions, "cannot disable the SuccessCriteriaMet=True condition", errors);
    }
}

fn times(spec: &At<'_>, status: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    let [start, end] = ["startTime", "completionTime"].map(|key| status.get(key));
    let [started, ended] = ["startTime", "completionTime"].map(|key| then.get(key));
    match (end.is_set(), has(status, "Complete")) {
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
        end.unchanged(&ended, errors);
    }
    let resumes = has(then, "Suspended") && !has(status, "Suspended");
    if started.is_set() && start.value != started.value && !spec.get("suspend").flag() && !resumes {
        start.invalid("field is immutable for unsuspended job once set", errors);
    }
}
