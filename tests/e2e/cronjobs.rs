//! A CronJob whose Job runs a real pod.

use tricorn_e2e::Lab;

#[tokio::test(flavor = "multi_thread")]
async fn a_cronjob_runs_its_pod_and_a_bad_schedule_is_refused() {
    let Some(lab) = Lab::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let watch = lab.watch_over();
    let create = async |schedule| {
        let image = "--image=tricorn.local/busybox:1";
        lab.kubectl_args(&["create", "cronjob", "greet", image, "--schedule", schedule, "--", "echo", "hello"]).await
    };
    create("61 * * * *").await.fails(1, &["spec.schedule", "end of range (61) above maximum (59)"]);
    create("@every 2s").await.ok();
    lab.kubectl(r#"patch cronjob greet -p {"spec":{"timeZone":"Europe/Bonn"}}"#).await.fails(1, &["unknown time zone Europe/Bonn"]);

    lab.until_says("get cronjob greet -o yaml", &["lastScheduleTime", "lastSuccessfulTime"]).await;
    lab.until_says("describe cronjob greet", &["SuccessfulCreate", "SawCompletedJob"]).await;
    lab.until_says("logs -l batch.kubernetes.io/job-name", &["hello"]).await;
    drop(watch);
    lab.down().await;
}
