//! One test run: starts the cluster, runs the workload and the nemesis, checks the history and writes the report.

use crate::check::{self, Verdict};
use crate::diagnostics;
use crate::final_reads;
use crate::history::Recorder;
use crate::logs;
use crate::nemesis::{self, Fault, Schedule};
use crate::report::{self, RunInfo};
use crate::target::{ApiCluster, ClusterOptions, ENDPOINTS, Endpoints, EtcdCluster, System};
use crate::workload::{RequiredApi, Worker, Workload};
use anyhow::{Context, Result, anyhow, bail};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The pause between a process's operations: short enough to hit every fault, long enough to keep the history checkable.
const OPERATION_INTERVAL: Duration = Duration::from_millis(20);
/// How long clients continue after the final heal, so that every member gets every kind of request.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

/// The bounds for a run. A healthy cluster meets them on two cores that it shares with its clients and other load.
pub fn bounds(target: &str) -> check::Options {
    check::Options {
        // A cluster that we start is empty and has no other writer.
        kv: check::kv::Options { exclusive: target != ENDPOINTS },
        availability: check::availability::Bounds { majority_seconds: Some(5.0), ..Default::default() },
        watch_tail_seconds: Some(10.0),
        ..Default::default()
    }
}

/// What to run.
pub struct Plan {
    /// The cluster to test.
    pub cluster: ClusterOptions,
    /// What clients do.
    pub workload: Arc<dyn Workload>,
    /// The faults to inject.
    pub faults: Vec<Arc<dyn Fault>>,
    /// The timing of the faults.
    pub schedule: Schedule,
    /// The duration of the run.
    pub time: Duration,
    /// The number of client processes.
    pub processes: u64,
    /// The seed for the clients and the nemesis.
    pub seed: u64,
}

/// The result of a run.
pub struct Outcome {
    /// The directory with the report.
    pub folder: PathBuf,
    /// A one-line summary.
    pub summary: String,
    /// The checkers' verdicts.
    pub verdicts: Vec<Verdict>,
}

impl Outcome {
    /// Whether no verdict is invalid or unknown.
    pub fn passed(&self) -> bool {
        self.verdicts.iter().all(|verdict| verdict.valid.passes())
    }
}

/// Runs a plan in `folder`. The members' data is kept there unless the run passes.
pub async fn run(plan: Plan, folder: &Path) -> Result<Outcome> {
    let started = SystemTime::now();
    std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let hosts = folder.join("hosts");
    let ours = plan.cluster.program.endpoints.is_empty();
    let fits = |fault: &&Arc<dyn Fault>| ours && nemesis::is_supported(fault.as_ref(), &plan.cluster, plan.workload.as_ref());
    let faults: Vec<Arc<dyn Fault>> = plan.faults.iter().filter(fits).cloned().collect();
    let cluster = start(&plan, &faults, &hosts).await?;
    let recorder = Recorder::default();
    let result = drive(&plan, &cluster, &faults, &recorder).await;
    let history = recorder.history();
    let result = match result {
        Err(error) => Err(anyhow!("{error:#}\n{}", diagnostics::describe(cluster.as_ref(), &history).await)),
        done => done,
    };
    // The summary says whether the upgrade used a different build or a copy.
    let upgraded = cluster.builds().filter(|_| faults.iter().any(|fault| fault.name() == nemesis::UPGRADE));
    let target = upgraded.map_or_else(|| cluster.program().to_owned(), |builds| format!("{} and {builds}", cluster.program()));
    let logs: Vec<(String, PathBuf)> = cluster.hosts().into_iter().map(|name| (name.clone(), cluster.log(&name))).collect();
    cluster.down().await?;
    drop(cluster);
    result?;
    let mut verdicts = check::all(&history, &bounds(&target));
    if ours {
        verdicts.push(logs::check(&logs, &check::availability::faults(&history)));
    }
    let info = RunInfo {
        name: folder.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default(),
        target,
        workload: plan.workload.name().to_owned(),
        nemesis: faults.iter().map(|fault| fault.name().to_owned()).collect::<Vec<_>>().join(","),
        seed: plan.seed,
        started: started.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs()),
        seconds: started.elapsed().unwrap_or_default().as_secs_f64(),
    };
    copy_logs(&logs, folder)?;
    let summary = report::write(folder, &info, &history, &verdicts).with_context(|| format!("write the report in {}", folder.display()))?;
    let outcome = Outcome { folder: folder.to_owned(), summary: summary.line, verdicts };
    if outcome.passed() {
        // The members' data is needed only to debug a failure.
        let _ignored = std::fs::remove_dir_all(&hosts);
    }
    Ok(outcome)
}

/// Starts the cluster that the workload and the faults need.
async fn start(plan: &Plan, faults: &[Arc<dyn Fault>], hosts: &Path) -> Result<Arc<dyn System>> {
    let mut cluster = plan.cluster.clone();
    if !cluster.program.endpoints.is_empty() {
        let flags = plan.workload.flags();
        if plan.workload.needs() != RequiredApi::Store || !flags.is_empty() {
            bail!("{} needs its own cluster: omit --endpoints", plan.workload.name());
        }
        return Ok(Arc::new(Endpoints::reach(hosts, &cluster.program.endpoints).await?));
    }
    cluster.own_disks |= faults.iter().any(|fault| fault.needs_own_disks());
    if cluster.upgrade_to.is_none() && faults.iter().any(|fault| fault.name() == nemesis::UPGRADE) {
        std::fs::create_dir_all(hosts).with_context(|| format!("create {}", hosts.display()))?;
        cluster.upgrade_to = Some(nemesis::copy_of_build(&cluster.program, hosts)?);
    }
    match plan.workload.needs() {
        RequiredApi::Store => {
            cluster.flags.extend(plan.workload.flags());
            Ok(Arc::new(EtcdCluster::start(hosts, cluster).await?))
        }
        RequiredApi::Api => {
            let started = ApiCluster::start(hosts, &cluster, plan.workload.needs_vip()).await;
            Ok(Arc::new(started.with_context(|| format!("start servers for workload {}", plan.workload.name()))?))
        }
    }
}

async fn drive(plan: &Plan, cluster: &Arc<dyn System>, faults: &[Arc<dyn Fault>], recorder: &Recorder) -> Result<()> {
    let mut first = Worker::new(cluster.clone(), recorder.clone(), plan.seed, final_reads::FINAL_PROCESS, plan.processes);
    plan.workload.prepare(&mut first).await.context("prepare the workload")?;
    let (stop, stop_background) = (CancellationToken::new(), CancellationToken::new());
    let mut workers = JoinSet::new();
    for number in 0..plan.processes {
        let mut worker = Worker::new(cluster.clone(), recorder.clone(), plan.seed, number, plan.processes);
        let (workload, stop) = (plan.workload.clone(), stop.clone());
        workers.spawn(async move {
            while !stop.is_cancelled() {
                workload.step(&mut worker).await;
                tokio::time::sleep(OPERATION_INTERVAL).await;
            }
        });
    }
    let background = tokio::spawn({
        let (workload, cluster, recorder, stop_background) =
            (plan.workload.clone(), cluster.clone(), recorder.clone(), stop_background.clone());
        async move { workload.background(cluster, recorder, stop_background).await }
    });
    let stop_nemesis = CancellationToken::new();
    let rng = StdRng::seed_from_u64(plan.seed);
    let injecting = nemesis::run(cluster.as_ref(), faults, &plan.schedule, recorder.clone(), rng, stop_nemesis.clone());
    tokio::pin!(injecting);
    let injected = tokio::select! {
        injected = &mut injecting => injected,
        () = tokio::time::sleep(plan.time) => {
            stop_nemesis.cancel();
            injecting.await
        }
    };
    // Let the clients run on the healed cluster for a while. They are stopped even if the nemesis failed.
    if injected.is_ok() {
        tokio::time::sleep(RECOVERY_PERIOD).await;
    }
    stop.cancel();
    while let Some(ended) = workers.join_next().await {
        ended.context("a client process failed")?;
    }
    if injected.is_ok() {
        plan.workload.finish(&mut first).await;
        final_reads::record(cluster.as_ref(), recorder, plan.workload.as_ref()).await;
    }
    stop_background.cancel();
    background.await.context("the workload's background task failed")?;
    injected
}

fn copy_logs(logs: &[(String, PathBuf)], folder: &Path) -> Result<()> {
    let target = folder.join("logs");
    std::fs::create_dir_all(&target).with_context(|| format!("create {}", target.display()))?;
    for (name, log) in logs {
        if log.is_file() {
            let to = target.join(format!("{name}.log"));
            std::fs::copy(log, &to).with_context(|| format!("copy {} to {}", log.display(), to.display()))?;
        }
    }
    Ok(())
}
