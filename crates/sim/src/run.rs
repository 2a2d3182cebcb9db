//! Runs one seed: the fault phase, the recovery, and the final liveness checks.

use crate::checker::{Checker, Violation};
use crate::clients::{self, Client};
use crate::cluster::{Cluster, MemberState, bring_up};
use crate::entropy;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::trace::Trace;
use crate::watches::Watch;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tricorn_proto::etcdserverpb::PutRequest;
use tricorn_store::Store;

/// How long a healed cluster may take until every member accepts writes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for all leases to expire. It exceeds the longest TTL, because a new leader restarts a lease's countdown.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(25);
/// Lines of the trace that are shown.
const TAIL_LINES: usize = 60;

/// The result of one seed.
#[derive(Debug, Clone)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// A description of its plan.
    pub plan: String,
    /// The first violated invariant.
    pub violation: Option<Violation>,
    /// The hash of the trace, and its number of lines.
    pub hash: (u64, u64),
    /// Seconds of simulated time.
    pub seconds: u64,
    /// Log entries that were committed.
    pub committed: u64,
    /// The end of the trace.
    pub tail: Vec<String>,
}

/// Runs a seed on a new thread. Call this only once per process: see [`entropy`].
pub fn run(plan: &Plan, verbose: bool) -> Result<Report, String> {
    std::thread::scope(|scope| {
        let simulate = move || {
            entropy::fix(plan.seed);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            runtime.map_err(|error| error.to_string())?.block_on(simulate(plan.clone(), verbose))
        };
        // The panic hook reports members' panics. This one would be in the simulation itself.
        scope.spawn(simulate).join().map_err(|_| "the simulation itself has panicked".to_owned())?
    })
}

async fn simulate(plan: Plan, verbose: bool) -> Result<Report, String> {
    let trace = Arc::new(Trace::new(verbose));
    let checker = Arc::new(Checker::new(trace.clone())?);
    watch_panics(&checker);
    trace.note(&format!("seed {}: {plan}", plan.seed));
    let cluster = Cluster::new(plan.clone(), checker.clone());
    tokio::select! {
        biased;
        () = checker.failed() => {}
        () = run_workload(&cluster) => checker.finish(),
    }
    let violation = checker.violation();
    let committed = checker.model.lock().length();
    Ok(Report {
        seed: plan.seed,
        plan: plan.to_string(),
        hash: trace.hash(),
        seconds: trace.now_ms() / 1000,
        committed,
        tail: if violation.is_some() { trace.tail(TAIL_LINES) } else { Vec::new() },
        violation,
    })
}

/// Reports any panic as a violation.
fn watch_panics(checker: &Arc<Checker>) {
    let checker = checker.clone();
    std::panic::set_hook(Box::new(move |panic| {
        checker.fail(Violation { invariant: "nothing panics".into(), detail: panic.to_string() });
    }));
}

async fn run_workload(cluster: &Arc<Cluster>) {
    let watches: Vec<Watch> = (0..3).map(|number| Watch::new(cluster, number)).collect();
    let seen: Vec<Arc<AtomicI64>> = watches.iter().map(|watch| watch.seen.clone()).collect();
    for member in cluster.members_in(MemberState::Off) {
        let cluster = cluster.clone();
        tokio::spawn(async move { bring_up(&cluster, member).await });
    }
    let until = Instant::now() + cluster.plan.fault_duration;
    for watch in watches {
        tokio::spawn(watch.run(cluster.clone()));
    }
    let mut work = tokio::task::JoinSet::new();
    for client in 0..cluster.plan.clients {
        work.spawn(Client::new(cluster.clone(), format!("c{client}")).run(until));
    }
    work.spawn(clients::hold_leases(cluster.clone(), "h".into(), until));
    work.spawn(clients::hold_leases(cluster.clone(), "i".into(), until));
    work.spawn(Nemesis::new(cluster.clone()).run(until));
    while work.join_next().await.is_some() {}
    recover(cluster, &seen).await;
}

/// Ends all faults, and checks that the cluster fully recovers.
async fn recover(cluster: &Arc<Cluster>, seen: &[Arc<AtomicI64>]) {
    let checker = &cluster.checker;
    checker.trace.note("all faults are healed");
    cluster.net.heal();
    cluster.net.set_conditions(crate::network::NetworkConditions { latency_ms: (0, 3), lost_per_mille: 0, duplicated_per_mille: 0 });
    cluster.set_disk_ms(1);
    for member in cluster.members_in(MemberState::On) {
        if let Some(host) = cluster.host(member) {
            host.crash_in(0);
        }
        if let Some(disk) = cluster.disk(member) {
            disk.fail_sync_in(None, false);
        }
    }
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    // Wait for faults in progress to end: frozen members resume, and crashed ones restart.
    sleep(Duration::from_secs(7)).await;
    loop {
        // Start them concurrently, because one may need the others to come up.
        join_all(cluster.members_in(MemberState::Off).into_iter().map(|member| bring_up(cluster, member))).await;
        let problem = find_problem(cluster).await;
        let Some(problem) = problem else { break };
        if Instant::now() >= deadline {
            checker.check(false, "the cluster recovers", || problem);
            return;
        }
        sleep(Duration::from_millis(300)).await;
    }
    sleep(LEASE_EXPIRY_WAIT).await;
    match checker.model.lock().leases() {
        Ok(left) => {
            checker.check(left.is_empty(), "leases end", || format!("leases {left:x?} did not expire although they are not renewed"))
        }
        Err(error) => checker.check(false, "the model can be read", || error),
    }
    check_hashes(cluster).await;
    let newest = checker.model.lock().revision();
    for (watch, seen) in seen.iter().enumerate() {
        let until = Instant::now() + RECOVERY_TIMEOUT;
        while seen.load(Ordering::Relaxed) < newest && Instant::now() < until {
            sleep(Duration::from_millis(200)).await;
        }
        let seen = seen.load(Ordering::Relaxed);
        checker.check(seen >= newest, "watches arrive", || format!("watch {watch} is at revision {seen}, but the cluster is at {newest}"));
    }
}

/// Writes through every member. Returns the first problem, if any.
async fn find_problem(cluster: &Arc<Cluster>) -> Option<String> {
    let running = cluster.members_in(MemberState::On);
    if running.len() < 2 {
        return Some(format!("only members {running:?} are running"));
    }
    if let Some(off) = cluster.members_in(MemberState::Off).into_iter().find(|member| !cluster.has_left(*member)) {
        return Some(format!("s{off} does not start"));
    }
    if let Some(member) = cluster.corrupt_member() {
        return Some(format!("s{member} is not repaired"));
    }
    for member in running {
        // A removed member notices by itself, unless all the members that it knows are gone too.
        if cluster.has_left(member) {
            cluster.retire(member);
            continue;
        }
        let value = format!("m{member} at {}", cluster.checker.trace.now_ms());
        let put = PutRequest { key: "m".into(), value: value.into(), ..PutRequest::default() };
        match cluster.request(member, |store: Store| async move { store.put(put, None).await }).await {
            Some(Ok(_)) => {}
            Some(Err(error)) => return Some(format!("a write through s{member} failed: {error}")),
            None => return Some(format!("s{member} does not respond")),
        }
    }
    None
}

/// Checks that every member's hash equals the model's.
async fn check_hashes(cluster: &Arc<Cluster>) {
    let checker = &cluster.checker;
    let expected = match checker.model.lock().hash() {
        Ok(expected) => expected,
        Err(error) => return checker.check(false, "the model can be read", || error),
    };
    for member in cluster.ready().into_iter().filter(|member| !cluster.has_left(*member)) {
        let asked = cluster.request(member, |store: Store| async move {
            store.read_index().await?;
            store.hash_kv(0).await
        });
        match asked.await {
            Some(Ok(found)) => {
                checker.trace.note(&format!("s{member} has {:08x} at {}", found.hash, found.revision));
                checker.check(found.hash == expected, "members agree", || {
                    format!("s{member} has hash {:08x}, expected {expected:08x}", found.hash)
                });
            }
            Some(Err(error)) => checker.check(false, "members agree", || format!("failed to get the hash of s{member}: {error}")),
            None => checker.check(false, "members agree", || format!("s{member} did not respond to the hash request")),
        }
    }
}
