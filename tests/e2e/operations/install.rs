//! The install guide on three empty hosts, and the directory of applied manifests.

mod hosts;
mod manifests;

use std::time::Duration;

use tricorn_e2e::{TestCluster, lock_exclusive, run_within, until, upstream};
use tricorn_testbed::{busybox_path, is_root};

use hosts::{EmptyHosts, NAMES};

const GUIDE: &str = include_str!("../../../docs/install.md");
const MAX_COMMANDS: usize = 3;
const DEADLINE: Duration = Duration::from_mins(3);
/// The first build of the images downloads their packages.
const BUILD_DEADLINE: Duration = Duration::from_mins(15);
/// Less than the time in which a dead node is noticed, so what answers within it has not waited for that.
const FAILOVER_DEADLINE: Duration = Duration::from_secs(30);
const MESSAGE: &str = "still-here";

/// The commands in a section of the guide, with the hosts' addresses.
fn commands(heading: &str) -> Vec<String> {
    let section = GUIDE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let lines = section.lines().filter_map(|line| line.strip_prefix("    "));
    lines.map(|line| line.replace("10.0.0.100", "172.30.0.10").replace("10.0.0.", "172.30.0.1")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_makes_three_hosts_a_cluster_that_survives_their_loss() {
    if !is_root() {
        return eprintln!("skipped: hosts in network namespaces need root");
    }
    let Some(helm) = upstream("helm").await else { return };
    let images = run_within::<&str>(BUILD_DEADLINE, TestCluster::repository().join("deploy/examples/images/build"), &[], &[]).await.ok();
    let _lock = lock_exclusive().await;
    let hosts = EmptyHosts::create(&helm).await;
    follow_the_guide(&hosts, images.trim()).await;

    let roles = hosts.on_client("kubectl get nodes --no-headers").await.ok();
    assert_eq!(roles.matches("control-plane").count(), NAMES.len(), "{roles}");
    let node_of = async |component: &str| {
        let select = format!("kubectl -n guestbook get pods -l app.kubernetes.io/component={component}");
        hosts.on_client(&format!("{select} -o 'jsonpath={{.items[*].spec.nodeName}}'")).await.ok()
    };
    let (database, front_ends) = (node_of("database").await, node_of("web").await);
    let curl = format!("curl --silent --show-error --fail --connect-timeout 1 --max-time 10 http://{database}:30081/");
    let answers = async |deadline| {
        until("the front end has the message", deadline, async || {
            let page = hosts.on_client(&curl).await.result()?;
            if page.contains(MESSAGE) { Ok(()) } else { Err(page) }
        })
        .await;
    };
    let resolves = async || {
        let lookup = format!("{} nslookup -type=a guestbook-web.guestbook.svc.cluster.local 10.43.0.10", busybox_path().unwrap().display());
        assert!(hosts.on(&database, &lookup).await.ok().contains("Name:"));
    };
    until("the front end stores a message", DEADLINE, async || hosts.on_client(&format!("{curl} -d message={MESSAGE}")).await.result())
        .await;

    // The database's volume is on one host, so the host to lose is one with a front end.
    let lost = front_ends.split(' ').find(|node| *node != database).unwrap();
    hosts.kill(lost).await;
    resolves().await;
    answers(FAILOVER_DEADLINE).await;
    let write = "kubectl --request-timeout=3s label node --all --overwrite survived=true";
    until("the API takes writes at its one address", FAILOVER_DEADLINE, async || hosts.on_client(write).await.result()).await;

    hosts.kill(NAMES.into_iter().find(|name| ![lost, &database].contains(name)).unwrap()).await;
    resolves().await;
    hosts.kill(&database).await;
    for name in NAMES {
        hosts.boot(name).await;
    }
    answers(DEADLINE).await;
    resolves().await;
    // A Node may still be Ready from before, so each kubelet is asked.
    for name in NAMES {
        let health = format!("kubectl --request-timeout=3s get --raw /api/v1/nodes/{name}/proxy/healthz");
        until(&format!("the kubelet of {name} answers"), DEADLINE, async || hosts.on_client(&health).await.result()).await;
    }
    hosts.on_client("kubectl wait --for=condition=Ready nodes --all --timeout=120s").await.ok();
}

/// Runs the guide's commands up to the example chart's first page. `images` is the folder with the chart's images.
async fn follow_the_guide(hosts: &EmptyHosts, images: &str) {
    let (install, example) = (commands("Start three servers"), commands("Run the example chart"));
    let (on_each_host, on_client): (Vec<_>, Vec<_>) = example.iter().partition(|command| command.starts_with("tricorn "));
    let mut token = String::new();
    for name in NAMES {
        let own: Vec<&str> = install.iter().filter_map(|line| line.strip_prefix(name)?.strip_prefix('$')).collect();
        assert!(!own.is_empty() && own.len() + on_each_host.len() <= MAX_COMMANDS, "{name}: {own:?} {on_each_host:?}");
        for command in own {
            let printed = hosts.on(name, &command.replace("TOKEN", &token)).await.ok();
            if let Some(found) = printed.split([' ', '\n', '=']).skip_while(|word| *word != "--token").nth(1) {
                found.clone_into(&mut token);
            }
        }
    }
    for command in on_each_host {
        let line = format!("cd '{images}' && {command}");
        for imported in futures::future::join_all(NAMES.map(|name| hosts.on(name, &line))).await {
            imported.ok();
        }
    }
    hosts.copy_kubeconfig(NAMES[0]).await;
    let (check, steps) = on_client.split_last().unwrap();
    for command in steps {
        hosts.on_client(command).await.ok();
    }
    until("the guide's last command shows the guestbook", DEADLINE, async || {
        let page = hosts.on_client(check).await.result()?;
        if page.contains("<h1>Guestbook</h1>") { Ok(()) } else { Err(page) }
    })
    .await;
}
