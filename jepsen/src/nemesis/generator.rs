//! The nemesis generator. Faults run in shuffled rounds, and background faults may stay active during the next one.

use super::{Fault, Overlap, ShuffleBag, processes};
use crate::check::availability::{Fault as FaultEntry, HEAL};
use crate::history::Recorder;
use crate::target::System;
use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long the cluster may take to recover after the final heal.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The timing of faults.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// The pause between two faults, in milliseconds.
    pub interval: Range<u64>,
    /// How long a fault lasts, in milliseconds.
    pub duration: Range<u64>,
    /// Whether to inject every fault at least once, even after the time is up.
    pub all: bool,
}

impl Schedule {
    /// Long enough for elections, leases and queues to reach their limits.
    pub const LONG: Self = Self { interval: 1000..4000, duration: 1500..6000, all: false };
    /// Faults of about two seconds, which is long enough for an election.
    pub const SHORT: Self = Self { interval: 100..500, duration: 1200..2400, all: true };
}

/// The probability that a background fault stays active during the next fault.
const OVERLAP_PROBABILITY: f64 = 0.5;

/// Injects a fault. It is recorded before and after, because requests in between may already be affected.
async fn begin(fault: &dyn Fault, cluster: &dyn System, recorder: &Recorder, rng: &mut StdRng) -> Result<()> {
    recorder.nemesis(fault.name(), &FaultEntry::Begin(json!({})));
    let done = fault.begin(cluster, rng).await.with_context(|| format!("begin {}", fault.name()))?;
    recorder.nemesis(fault.name(), &FaultEntry::Done(done));
    Ok(())
}

/// Ends a fault, if there is one.
async fn end(fault: Option<Arc<dyn Fault>>, cluster: &dyn System, recorder: &Recorder) -> Result<()> {
    let Some(fault) = fault else { return Ok(()) };
    recorder.nemesis(fault.name(), &FaultEntry::Healing);
    fault.end(cluster).await.with_context(|| format!("end {}", fault.name()))?;
    recorder.nemesis(fault.name(), &FaultEntry::End(Value::Null));
    Ok(())
}

/// Injects faults until `stop`, then heals the cluster.
pub async fn run(
    cluster: &dyn System,
    faults: &[Arc<dyn Fault>],
    schedule: &Schedule,
    recorder: Recorder,
    mut rng: StdRng,
    stop: CancellationToken,
) -> Result<()> {
    let mut bag = ShuffleBag::new(faults.to_vec());
    // Faults that must still run, even after `stop`.
    let mut remaining = if schedule.all { faults.len() } else { 0 };
    let wait = async |rng: &mut StdRng, range: &Range<u64>, remaining: usize| {
        let pause = Duration::from_millis(rng.random_range(range.clone()));
        tokio::select! {
            () = stop.cancelled(), if remaining == 0 => {}
            () = tokio::time::sleep(pause) => {}
        }
    };
    let mut background: Option<Arc<dyn Fault>> = None;
    loop {
        wait(&mut rng, &schedule.interval, remaining).await;
        if stop.is_cancelled() && remaining == 0 {
            break;
        }
        let Some(fault) = bag.draw_one(&mut rng) else { continue };
        // End the background fault first if the next one is exclusive, or is the same fault, whose end would heal both.
        if fault.overlap() == Overlap::Exclusive || background.as_ref().is_some_and(|active| active.name() == fault.name()) {
            end(background.take(), cluster, &recorder).await?;
        }
        begin(fault.as_ref(), cluster, &recorder, &mut rng).await?;
        wait(&mut rng, &schedule.duration, remaining).await;
        // End the older fault first, so that one whose end waits for healthy members finds nothing else active.
        end(background.take(), cluster, &recorder).await?;
        if fault.overlap() == Overlap::Background && rng.random_bool(OVERLAP_PROBABILITY) {
            background = Some(fault);
        } else {
            end(Some(fault), cluster, &recorder).await?;
        }
        remaining = remaining.saturating_sub(1);
    }
    end(background, cluster, &recorder).await?;
    // All faults have ended. Record the membership, so that checkers expect nothing of removed members.
    recorder.nemesis(HEAL, &FaultEntry::End(json!({ "members": cluster.names() })));
    if cluster.ready(RECOVERY_TIMEOUT).await.is_ok() {
        return Ok(());
    }
    // A member may notice a disk failure late and exit. An operator would restart it.
    processes::restart_stopped(cluster).await?;
    cluster.ready(RECOVERY_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::check::availability::faults;
    use crate::target::Failure;
    use async_trait::async_trait;
    use parking_lot::Mutex;
    use rand::SeedableRng;
    use std::collections::HashSet;
    use tricorn_testbed::StateFile;

    /// A cluster that is always healthy.
    struct HealthyCluster(StateFile);

    #[async_trait]
    impl System for HealthyCluster {
        fn program(&self) -> &str {
            "nothing"
        }

        fn names(&self) -> Vec<String> {
            vec!["n1".into()]
        }

        fn file(&self) -> &StateFile {
            &self.0
        }

        async fn leader(&self) -> Option<String> {
            None
        }

        async fn check_health(&self, _name: &str) -> Result<(), Failure> {
            Ok(())
        }
    }

    /// A fault that only records when it was active, by the history's clock.
    struct RecordingFault {
        name: &'static str,
        overlap: Overlap,
        recorder: Recorder,
        injections: Injections,
    }

    type Injections = Arc<Mutex<Vec<Injection>>>;

    #[derive(Debug, Clone)]
    struct Injection {
        name: &'static str,
        overlap: Overlap,
        from: u64,
        until: Option<u64>,
    }

    #[async_trait]
    impl Fault for RecordingFault {
        fn name(&self) -> &'static str {
            self.name
        }

        fn overlap(&self) -> Overlap {
            self.overlap
        }

        async fn begin(&self, _group: &dyn System, _rng: &mut StdRng) -> Result<Value> {
            let mut injections = self.injections.lock();
            injections.push(Injection { name: self.name, overlap: self.overlap, from: self.recorder.now(), until: None });
            Ok(json!(injections.len()))
        }

        async fn end(&self, _group: &dyn System) -> Result<()> {
            let now = self.recorder.now();
            let mut injections = self.injections.lock();
            injections
                .iter_mut()
                .filter(|injection| injection.name == self.name && injection.until.is_none())
                .for_each(|injection| injection.until = Some(now));
            Ok(())
        }
    }

    const FAULTS: [(&str, Overlap); 5] = [
        ("slow", Overlap::Background),
        ("lossy", Overlap::Background),
        ("kill", Overlap::Foreground),
        ("cut", Overlap::Foreground),
        ("replace", Overlap::Exclusive),
    ];

    /// Runs the generator until `enough` faults were injected. Returns them and the recorder.
    async fn generate(faults: &[(&'static str, Overlap)], enough: usize, all: bool, seed: u64) -> (Vec<Injection>, Recorder) {
        let dir = tempfile::tempdir().unwrap();
        let (recorder, injections, stop) = (Recorder::default(), Injections::default(), CancellationToken::new());
        let recorded = |(name, overlap): &(&'static str, Overlap)| -> Arc<dyn Fault> {
            Arc::new(RecordingFault { name, overlap: *overlap, recorder: recorder.clone(), injections: injections.clone() })
        };
        let faults: Vec<_> = faults.iter().map(recorded).collect();
        let cluster = HealthyCluster(StateFile::new(dir.path()).unwrap());
        let schedule = Schedule { interval: 1..3, duration: 1..3, all };
        let playing = run(&cluster, &faults, &schedule, recorder.clone(), StdRng::seed_from_u64(seed), stop.clone());
        let timing = async {
            while injections.lock().len() < enough {
                tokio::task::yield_now().await;
            }
            stop.cancel();
        };
        let (broken, ()) = tokio::join!(playing, timing);
        broken.unwrap();
        let injections = injections.lock().clone();
        (injections, recorder)
    }

    /// Reports shade exactly these intervals.
    #[tokio::test]
    async fn history_records_each_fault_once() {
        let (injections, recorder) = generate(&FAULTS, 40, false, 1).await;
        let recorded = faults(&recorder.history());
        assert_eq!(recorded.len(), injections.len());
        for (number, (injection, recorded)) in injections.iter().zip(&recorded).enumerate() {
            assert_eq!((recorded.f.as_str(), &recorded.value), (injection.name, &json!(number + 1)));
            assert!(
                injection.until.is_some() && recorded.begin <= injection.from && recorded.end >= injection.until,
                "{recorded:?} is not {injection:?}"
            );
        }
        // Without background faults, the intervals do not overlap.
        let (_, recorder) = generate(&FAULTS[2..], 20, false, 1).await;
        let recorded = faults(&recorder.history());
        assert!(recorded.array_windows().all(|[one, next]| one.end.unwrap() < next.begin), "{recorded:?}");
    }

    #[tokio::test]
    async fn only_background_faults_overlap_and_never_with_exclusive_ones() {
        let (injections, _) = generate(&FAULTS, 100, false, 2).await;
        let mut mixed = HashSet::new();
        for (number, injection) in injections.iter().enumerate() {
            let active = injections[..number].iter().filter(|before| before.until.unwrap() > injection.from);
            let active: Vec<_> = active.map(|before| before.overlap).collect();
            assert!(
                active.is_empty() || active == [Overlap::Background] && injection.overlap != Overlap::Exclusive,
                "{injection:?} with {active:?}"
            );
            mixed.insert((injection.overlap == Overlap::Foreground, active.len()));
        }
        assert_eq!(mixed.len(), 4, "both kinds come alone and mixed: {mixed:?}");
    }

    #[tokio::test]
    async fn each_fault_has_its_turn_before_any_comes_again() {
        let (injections, _) = generate(&FAULTS, 20, false, 3).await;
        for round in injections.as_chunks::<{ FAULTS.len() }>().0 {
            let names: HashSet<&str> = round.iter().map(|injection| injection.name).collect();
            assert_eq!(names.len(), FAULTS.len(), "{round:?}");
        }
    }

    #[tokio::test]
    async fn schedule_with_all_finishes_the_first_round() {
        for (all, injected) in [(false, 0), (true, FAULTS.len())] {
            let (injections, _) = generate(&FAULTS, 0, all, 4).await;
            assert_eq!(injections.len(), injected);
        }
    }
}
