//! CronJobs.

use tricorn_meta::FieldError;

use super::check::{At, Errors};
use super::job;
use crate::cron::{self, Schedule};

/// The rules for a CronJob.
pub(super) fn rules(at: &At<'_>, errors: &mut Errors) {
    let spec = at.get("spec");
    let schedule = spec.get("schedule");
    if schedule.need(errors) {
        if schedule.text().contains("TZ") {
            schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead", errors);
        } else if let Err(error) = schedule.text().parse::<Schedule>() {
            schedule.invalid(error, errors);
        }
    }
    spec.get("startingDeadlineSeconds").not_negative(errors);
    zone(&spec.get("timeZone"), errors);
    spec.get("concurrencyPolicy").required_one_of(&["Allow", "Forbid", "Replace"], errors);
    let template = spec.at("jobTemplate.spec");
    job::template_rules(&template, errors);
    if template.get("selector").is_set() {
        template.get("selector").invalid("`selector` will be auto-generated", errors);
    }
    if template.get("manualSelector").flag() {
        errors.push(FieldError::not_supported(&template.get("manualSelector").path, true, &["nil", "false"]));
    }
    spec.get("successfulJobsHistoryLimit").not_negative(errors);
    spec.get("failedJobsHistoryLimit").not_negative(errors);
}

fn zone(at: &At<'_>, errors: &mut Errors) {
    if at.is_set()
        && let Err(error) = cron::time_zone(at.text())
    {
        at.invalid(error, errors);
    }
}
