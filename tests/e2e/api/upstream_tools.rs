//! Interoperability with upstream programs: kube-apiserver on our store, and kubectl and Helm on our API.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, ObjectMeta, PostParams, VersionMatch, WatchEvent, WatchParams};
use kube::{Api, ResourceExt};
use tricorn_bench::KubeApiserver;
use tricorn_e2e::{Members, SingleServer, run, until, upstream, within};

const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn kube_apiserver_runs_on_our_store_and_survives_a_leader_loss() {
    let Some(program) = upstream("kube-apiserver").await else { return };
    let mut members = Members::start().await;
    let endpoints = [0, 1, 2].map(|member| members.endpoint(member).to_owned());
    let flags = ["--etcd-compaction-interval=5s", "--event-ttl=2s"];
    let server = KubeApiserver::start(&program, &endpoints, &flags, &members.scratch("upstream")).await.unwrap();
    let client = server.client().await.unwrap();
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    let first = maps.list(&ListParams::default()).await.unwrap().metadata.resource_version.unwrap();
    let watch = maps.watch(&WatchParams::default().disable_bookmarks(), &first).await.unwrap();
    let names: Vec<String> = (10..30).map(|number| format!("map-{number}")).collect();
    for name in &names {
        let map = ConfigMap { metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() }, ..ConfigMap::default() };
        maps.create(&PostParams::default(), &map).await.unwrap();
    }
    let added = watch.take(names.len()).map_ok(|event| match event {
        WatchEvent::Added(map) => map.name_any(),
        other => format!("{other:?}"),
    });
    assert_eq!(within("the watch delivers all events", TIMEOUT, added.try_collect::<Vec<_>>()).await.unwrap(), names);

    // From 1.37 on, it fills its caches through RangeStream unless the store lacks that.
    let metrics = client.request_text(http::Request::get("/metrics").body(Vec::new()).unwrap()).await.unwrap();
    let minor: u32 = client.apiserver_version().await.unwrap().minor.trim_end_matches('+').parse().unwrap();
    assert_eq!(metrics.contains(r#"operation="listStream""#), minor >= 37);

    members.kill(members.leader().await).await;
    let event = serde_json::json!({"metadata": {"generateName": "brief-"}, "involvedObject": {"namespace": "default"}});
    let events: Api<k8s_openapi::api::core::v1::Event> = Api::default_namespaced(client);
    let event = serde_json::from_value(event).unwrap();
    let event = until("writes resume", TIMEOUT, async || events.create(&PostParams::default(), &event).await).await.name_any();
    // Its cache serves a consistent list only after a progress notification from the store.
    let listed = until("lists resume", TIMEOUT, async || maps.list(&ListParams::default()).await).await;
    assert_eq!(listed.iter().map(ResourceExt::name_any).collect::<Vec<_>>(), names);
    until("an event expires with its lease", TIMEOUT, async || refused(404, events.get(&event).await)).await;
    let past = ListParams::default().at(&first).matching(VersionMatch::Exact);
    until("old revisions are compacted", TIMEOUT, async || refused(410, maps.list(&past).await)).await;
    let log = server.log();
    assert!(!log.contains("Unimplemented") && !log.contains("is not supported by"), "{log}");
}

fn refused<T: std::fmt::Debug>(code: u16, response: kube::Result<T>) -> Result<(), String> {
    match response {
        Err(kube::Error::Api(status)) if status.code == code => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_explains_every_kind() {
    let Some(program) = upstream("kubectl").await else { return };
    let server = SingleServer::start().await;
    let (home, kubeconfig) = (server.scratch("home"), server.kubeconfig());
    let kubectl = async |line: &[&str]| run(&program, line, &[("KUBECONFIG", &kubeconfig), ("HOME", &home)]).await.ok();
    let resources = kubectl(&["api-resources", "--no-headers"]).await;
    assert!(resources.lines().count() > 60, "{resources}");
    // The built-in metrics API has no OpenAPI schema.
    for line in resources.lines().filter(|line| !line.contains("metrics.k8s.io")) {
        let [name, .., version, _, kind] = line.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{line}") };
        let text = kubectl(&["explain", name, "--api-version", version, "--recursive"]).await;
        assert!(text.contains(kind) && text.contains("ownerReferences") && !text.contains("<empty>"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn helm_installs_upgrades_rolls_back_and_uninstalls() {
    let Some(helm) = upstream("helm").await else { return };
    let server = SingleServer::start().await;
    let (chart, home, kubeconfig) = (server.scratch("web").display().to_string(), server.scratch("home"), server.kubeconfig());
    let tool = async |program: &Path, line: &str| {
        run(program, &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", &kubeconfig), ("HOME", &home)]).await.ok()
    };
    let kubectl = helm.with_file_name("kubectl");
    tool(&helm, &format!("create {chart}")).await;
    for applies in [true, false] {
        let there = format!("--namespace applies-{applies}");
        // No pod could start without a node, so request none.
        let release = format!("web {chart} {there} --server-side={applies} --wait --set replicaCount=0");
        let shown = "jsonpath={.items[*].kind},{..containers[0].image},{..annotations.by}";
        let state = async || tool(&kubectl, &format!("get deployments,services,ingresses {there} -o {shown}")).await;
        tool(&helm, &format!("install {release},image.tag=1 --create-namespace")).await;
        tool(&kubectl, &format!("annotate service/web by=hand {there}")).await;
        tool(&helm, &format!("upgrade {release},image.tag=2,ingress.enabled=true")).await;
        assert_eq!(state().await, "Deployment Service Ingress,nginx:2,hand");
        tool(&helm, &format!("rollback web 1 {there} --wait")).await;
        assert_eq!(state().await, "Deployment Service,nginx:1,hand");
        tool(&helm, &format!("uninstall web {there} --wait")).await;
        assert_eq!(state().await, ",,");
    }
}
