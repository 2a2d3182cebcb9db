use super::*;

fn job<'a>(cluster: &'a mut Cluster, name: &str, cronjob: &str, time: &str) -> &'a mut Cluster {
    let mut metadata = owned_by("CronJob", cronjob);
    metadata["annotations"] = json!({"batch.kubernetes.io/cronjob-scheduled-timestamp": format!("2030-01-01T{time}")});
    cluster.create("Job", name, json!({"metadata": metadata}))
}

fn record<'a>(cluster: &'a mut Cluster, time: &str) -> &'a mut Cluster {
    cluster.update("cron", json!({"status": {"lastScheduleTime": format!("2030-01-01T{time}")}}))
}

/// `cron` has run at 10:00 and 10:01, and the first Job is gone.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Cronjobs);
    job(cluster.create("CronJob", "cron", json!({})), "first", "cron", "10:00:00Z").remove("first");
    record(job(&mut cluster, "second", "cron", "10:01:00Z"), "10:01:00Z");
    cluster
}

#[test]
fn a_time_has_one_job() {
    let cases: [Case; _] = [
        (None, |c| record(job(c, "after-a-pause", "cron", "10:05:00Z"), "10:05:00Z")),
        (None, |c| record(c, "10:01:04Z")),
        (None, |c| job(c, "of-another", "other", "10:01:00Z")),
        (Some("the second Job"), |c| job(c, "again", "cron", "10:00:00Z")),
        (Some("the second Job"), |c| job(c, "again", "cron", "11:01:00+01:00")),
        (Some("made no Job"), |c| record(c, "10:02:00Z")),
    ];
    assert_cases(start, &cases);
}
