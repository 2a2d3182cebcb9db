//! The guestbook of `deploy/examples`: a web front end, PostgreSQL on a persistent volume, and scheduled dumps.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tricorn_e2e::{CommandOutput, Registry, Scheme, TestCluster, binary, run, run_within, until, upstream};
use tricorn_testbed::{kill, start};

/// Long enough for several image pulls or the CronJob's next minute on a loaded machine.
const DEADLINE: Duration = Duration::from_mins(5);
/// The first build of the images downloads their packages.
const BUILD_DEADLINE: Duration = Duration::from_mins(15);
/// Limits the rate of the background writer.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const NAMESPACE: &str = "guestbook";
const DATABASE: &str = "guestbook-database-0";
/// Contains characters that are special in SQL, HTML, forms and format strings.
const AWKWARD_MESSAGE: &str = r#"O'Hara's "<b>"; -- 100%s & {title} \ é"#;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_rows_survive_failures_a_drain_and_an_upgrade() {
    let Some(helm) = upstream("helm").await else { return };
    let registry = Registry::new(Scheme::Https, 5000);
    // The workers trust the registry, but only the pull secret has its password.
    let registries = json!({"configs": {registry.address(): {"tls": {"ca_file": registry.ca_file()}}}});
    let Some(cluster) = TestCluster::start(|config| config.registries = Some(registries.to_string())).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let registry = registry.serve(&cluster).await;
    publish_images(&cluster, &registry).await;
    let values = format!("images.registry={},images.pullSecret=registry,dumps.schedule=* * * * *", registry.address());
    run_helm(&cluster, &helm, "install", &["--set", &values]).await;
    let password = stored_password(&cluster).await;

    let database_node = kubectl(&cluster, &format!("get pod {DATABASE} -o jsonpath={{.spec.nodeName}}")).await.ok();
    let other_node = if database_node == "w1" { "w2" } else { "w1" };
    let guestbook = Guestbook::through(&cluster, &database_node);
    guestbook.write(AWKWARD_MESSAGE).await;
    let page = guestbook.get("/").await;
    assert!(page.contains("<li>O&#x27;Hara&#x27;s &quot;&lt;b&gt;&quot;; -- 100%s &amp; {title} \\ é</li>"), "{page}");

    let disruptions = async {
        guestbook.more_rows_are_acknowledged().await;
        let leader = cluster.leader().await;
        kill(cluster.file(), &leader).await.unwrap();
        guestbook.more_rows_are_acknowledged().await;

        // The leader stays down: the two other servers do all the rest.
        kill(cluster.file(), &database_node).await.unwrap();
        start(cluster.file(), &database_node).await.unwrap();
        guestbook.more_rows_are_acknowledged().await;

        drain(&cluster, other_node).await;
        guestbook.more_rows_are_acknowledged().await;

        run_helm(&cluster, &helm, "upgrade", &["--reuse-values", "--set", "web.title=<$(PGUSER)>,database.maxConnections=40"]).await;
        guestbook.more_rows_are_acknowledged().await;
    };
    guestbook.keep_writing_during(disruptions).await;

    guestbook.assert_has_every_acknowledged_row().await;
    assert_eq!(stored_password(&cluster).await, password);
    assert_eq!(in_database(&cluster, "psql -Atc 'SHOW max_connections'").await.ok().trim(), "40");
    until("the upgraded front end answers", DEADLINE, async || {
        let page = guestbook.get("/").await;
        if page.contains("<h1>&lt;$(PGUSER)&gt;</h1>") { Ok(()) } else { Err(page) }
    })
    .await;
    until("the CronJob's newest dump restores the first row", DEADLINE, async || {
        let restore = r#"psql -qc 'DROP DATABASE IF EXISTS copy' -c 'CREATE DATABASE copy' &&
            psql copy -q -o /dev/null -v ON_ERROR_STOP=1 -f "$(ls /dumps/*.sql | tail -n 1)" &&
            psql copy -Atc 'SELECT message FROM messages ORDER BY id LIMIT 1'"#;
        let first = in_database(&cluster, restore).await.result()?;
        if first.trim() == AWKWARD_MESSAGE { Ok(()) } else { Err(first) }
    })
    .await;
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_runs_without_helm_and_keeps_its_rows_when_the_cluster_restarts() {
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    run_example(&cluster, Path::new("")).await;
    Guestbook::through(&cluster, "w1").write(AWKWARD_MESSAGE).await;
    drop(diagnostics);

    let cluster = cluster.down_and_up().await;
    let diagnostics = cluster.dump_on_failure();
    if let Some(helm) = upstream("helm").await {
        let password = stored_password(&cluster).await;
        run_example(&cluster, &helm).await;
        assert_eq!(stored_password(&cluster).await, password);
    }
    assert!(Guestbook::through(&cluster, "w1").messages().await.iter().any(|message| message == AWKWARD_MESSAGE));
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test]
async fn the_manifest_for_users_without_helm_matches_the_chart() {
    let Some(helm) = upstream("helm").await else { return };
    let rendered = run(examples().join("render"), &[helm], &[]).await.ok();
    let committed = std::fs::read_to_string(examples().join("guestbook.yaml")).unwrap();
    assert!(rendered == committed, "run: deploy/examples/render > deploy/examples/guestbook.yaml");
}

/// A client of the front end that remembers which messages were acknowledged.
pub(super) struct Guestbook<'a> {
    cluster: &'a TestCluster,
    url: String,
    acknowledged: RefCell<Vec<String>>,
}

impl<'a> Guestbook<'a> {
    /// Connects to the node port of `worker`.
    pub(super) fn through(cluster: &'a TestCluster, worker: &str) -> Self {
        let address = cluster.file().read().unwrap().host(worker).unwrap().address;
        Self { cluster, url: format!("http://{address}:30081"), acknowledged: RefCell::default() }
    }

    async fn curl(&self, path: &str, arguments: &[&str]) -> Result<String, String> {
        let url = format!("{}{path}", self.url);
        let curl = ["curl", "--noproxy", "*", "--silent", "--show-error", "--fail", "--connect-timeout", "2", "--max-time", "20", &url];
        self.cluster.on_bridge(&[&curl, arguments].concat()).await.result()
    }

    async fn get(&self, path: &str) -> String {
        until(&format!("the front end answers GET {path}"), DEADLINE, async || self.curl(path, &[]).await).await
    }

    pub(super) async fn messages(&self) -> Vec<String> {
        serde_json::from_str(&self.get("/messages").await).unwrap()
    }

    async fn try_write(&self, message: &str) -> Result<(), String> {
        assert_eq!(self.curl("/", &["--data-urlencode", &format!("message={message}")]).await?, "Stored.\n");
        self.acknowledged.borrow_mut().push(message.to_owned());
        Ok(())
    }

    pub(super) async fn write(&self, message: &str) {
        until("the front end stores a message", DEADLINE, async || self.try_write(message).await).await;
    }

    /// Writes numbered rows until `disruptions` is over. A write may fail meanwhile; it then does not count as acknowledged.
    async fn keep_writing_during(&self, disruptions: impl Future<Output = ()>) {
        let over = Cell::new(false);
        let writer = async {
            for number in (0..).take_while(|_| !over.get()) {
                let _ = tokio::join!(async { self.try_write(&format!("row {number}")).await }, tokio::time::sleep(WRITE_INTERVAL));
            }
        };
        tokio::join!(writer, async {
            disruptions.await;
            over.set(true);
        });
    }

    async fn more_rows_are_acknowledged(&self) {
        let count = || self.acknowledged.borrow().len();
        let wanted = count() + 5;
        until("five more rows are acknowledged", DEADLINE, async || if count() >= wanted { Ok(()) } else { Err("writes fail") }).await;
    }

    async fn assert_has_every_acknowledged_row(&self) {
        let stored = self.messages().await;
        let acknowledged = self.acknowledged.borrow();
        let lost: Vec<_> = acknowledged.iter().filter(|message| !stored.contains(message)).collect();
        assert!(lost.is_empty(), "of {} acknowledged rows these are lost: {lost:?}", acknowledged.len());
    }
}

fn examples() -> PathBuf {
    TestCluster::repository().join("deploy/examples")
}

/// The folder with the archives of both images.
pub(super) async fn build_images() -> PathBuf {
    run_within::<&str>(BUILD_DEADLINE, examples().join("images/build"), &[], &[]).await.ok().trim().into()
}

/// Pushes both images, and gives the namespace a pull secret for them.
async fn publish_images(cluster: &TestCluster, registry: &Registry) {
    let built = build_images().await;
    let push = async |name: &str| registry.push(&built.join(format!("{name}.tar")), &format!("{name}:1")).await;
    tokio::join!(push("postgres"), push("guestbook"));
    cluster.kubectl(&format!("create namespace {NAMESPACE}")).await.ok();
    let login =
        format!("--docker-server={} --docker-username={} --docker-password={}", registry.address(), Registry::USER, Registry::PASSWORD);
    kubectl(cluster, &format!("create secret docker-registry registry {login}")).await.ok();
}

/// Evicts the pods of `node`, once the budget covers a front end there.
async fn drain(cluster: &TestCluster, node: &str) {
    let front_ends = format!("get pods -l app.kubernetes.io/component=web --field-selector spec.nodeName={node} -o name");
    assert_ne!(kubectl(cluster, &front_ends).await.ok(), "", "no front end runs on {node}");
    cluster.until_output(&format!("-n {NAMESPACE} get pdb guestbook-web -o jsonpath={{.status.expectedPods}}"), &["2"]).await;
    cluster.kubectl(&format!("drain {node} --timeout=240s")).await.ok();
    assert_eq!(kubectl(cluster, &front_ends).await.ok(), "");
}

async fn run_helm(cluster: &TestCluster, helm: &Path, verb: &str, flags: &[&str]) {
    let chart = examples().join("guestbook");
    let line = [verb, "guestbook", chart.to_str().unwrap(), "--namespace", NAMESPACE, "--wait", "--timeout=280s"];
    run(helm, &[&line, flags].concat(), &[("KUBECONFIG", &cluster.testbed.kubeconfig()), ("HOME", &cluster.scratch("home"))]).await.ok();
}

/// What `make example` runs. An empty path for `helm` stands for a machine without it.
pub(super) async fn run_example(cluster: &TestCluster, helm: &Path) {
    run_within(
        BUILD_DEADLINE,
        TestCluster::repository().join("deploy/example"),
        &[binary().as_path(), cluster.testbed.dir()],
        &[("HELM", helm)],
    )
    .await
    .ok();
}

async fn kubectl(cluster: &TestCluster, line: &str) -> CommandOutput {
    cluster.kubectl(&format!("-n {NAMESPACE} {line}")).await
}

async fn in_database(cluster: &TestCluster, script: &str) -> CommandOutput {
    cluster.kubectl_args(&["-n", NAMESPACE, "exec", DATABASE, "--", "sh", "-c", script]).await
}

async fn stored_password(cluster: &TestCluster) -> String {
    let password = kubectl(cluster, "get secret guestbook-database -o jsonpath={.data.password}").await.ok();
    assert_ne!(password, "");
    password
}
