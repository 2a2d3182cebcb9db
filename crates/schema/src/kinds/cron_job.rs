//! Validation of CronJobs.

use tricorn_meta::FieldError;

use super::job;
use crate::cron::{self, Schedule};
use crate::validation::{ErrorList, Field};

/// Validates a CronJob.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let schedule = spec.get("schedule");
    if schedule.require(errors) {
        if schedule.text().contains("TZ") {
            schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead", errors);
        } else if let Err(error) = schedule.text().parse::<Schedule>() {
            schedule.invalid(error, errors);
        }
    }
    spec.get("startingDeadlineSeconds").check_non_negative(errors);
    validate_time_zone(&spec.get("timeZone"), errors);
    spec.get("concurrencyPolicy").require_one_of(&["Allow", "Forbid", "Replace"], errors);
    let template = spec.at("jobTemplate.spec");
    job::validate_template_spec(&template, errors);
    if template.get("selector").is_set() {
        template.get("selector").invalid("`selector` will be auto-generated", errors);
    }
    if template.get("manualSelector").flag() {
        errors.push(FieldError::not_supported(&template.get("manualSelector").path, true, &["nil", "false"]));
    }
    spec.get("successfulJobsHistoryLimit").check_non_negative(errors);
    spec.get("failedJobsHistoryLimit").check_non_negative(errors);
}

fn validate_time_zone(field: &Field<'_>, errors: &mut ErrorList) {
    if field.is_set()
        && let Err(error) = cron::time_zone(field.text())
    {
        field.invalid(error, errors);
    }
}
