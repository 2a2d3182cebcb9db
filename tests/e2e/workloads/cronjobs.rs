//! A CronJob whose Job runs a real pod.

use tricorn_e2e::TestCluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_cronjob_runs_its_pod_and_a_bad_schedule_is_refused() {
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let create = async |schedule| {
        let image = "--image=tricorn.local/busybox:1";
        cluster.kubectl_args(&["create", "cronjob", "greet", image, "--schedule", schedule, "--", "echo", "hello"]).await
    };
    create("61 * * * *").await.fails(1, &["spec.schedule", "end of range (61) above maximum (59)"]);
    create("@every 2s").await.ok();
    cluster.kubectl(r#"patch cronjob greet -p {"spec":{"timeZone":"Europe/Bonn"}}"#).await.fails(1, &["unknown time zone Europe/Bonn"]);

    cluster.until_output("get cronjob greet -o yaml", &["lastScheduleTime", "lastSuccessfulTime"]).await;
    cluster.until_output("describe cronjob greet", &["SuccessfulCreate", "SawCompletedJob"]).await;
    cluster.until_output("logs -l batch.kubernetes.io/job-name", &["hello"]).await;
    drop(diagnostics);
    cluster.down().await;
}
