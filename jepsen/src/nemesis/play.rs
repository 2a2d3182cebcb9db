//! How faults follow each other: in rounds, so that each has its turn before any comes again; and some stay while the next one strikes.

use super::{Company, Deck, Fault, processes};
use crate::check::available::{Fault as Note, HEAL};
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

/// How long the group may take to answer when everything is healed.
const RECOVERY: Duration = Duration::from_secs(60);

/// How fast faults follow each other.
#[derive(Debug, Clone)]
pub struct Pace {
    /// How long nothing new is broken between two faults, in milliseconds.
    pub calm: Range<u64>,
    /// How long a fault lasts, in milliseconds.
    pub storm: Range<u64>,
    /// Whether each fault strikes once, though the time may be up before.
    pub all: bool,
}

impl Pace {
    /// Long enough for elections, leases and queues to run into their bounds.
    pub const LONG: Self = Self { calm: 1000..4000, storm: 1500..6000, all: false };
    /// A fault in some two seconds, which is long enough for an election.
    pub const SHORT: Self = Self { calm: 100..500, storm: 1200..2400, all: true };
}

/// How often a fault that may stay does.
const STAYS: f64 = 0.5;

/// Begins a fault, and notes it before and after: what is asked meanwhile may already be in the storm.
async fn begin(fault: &dyn Fault, group: &dyn System, recorder: &Recorder, rng: &mut StdRng) -> Result<()> {
    recorder.nemesis(fault.name(), &Note::Begin(json!({})));
    let done = fault.begin(group, rng).await.with_context(|| format!("begin {}", fault.name()))?;
    recorder.nemesis(fault.name(), &Note::Done(done));
    Ok(())
}

/// Ends a fault, if there is one.
async fn end(fault: Option<Arc<dyn Fault>>, group: &dyn System, recorder: &Recorder) -> Result<()> {
    let Some(fault) = fault else { return Ok(()) };
    fault.end(group).await.with_context(|| format!("end {}", fault.name()))?;
    recorder.nemesis(fault.name(), &Note::End(Value::Null));
    Ok(())
}

/// Breaks things until `stop`; then makes everything whole.
pub async fn run(
    group: &dyn System,
    faults: &[Arc<dyn Fault>],
    pace: &Pace,
    recorder: Recorder,
    mut rng: StdRng,
    stop: CancellationToken,
) -> Result<()> {
    let mut deck = Deck::new(faults.to_vec());
    // Those who must still have their turn, whatever the time.
    let mut owed = if pace.all { faults.len() } else { 0 };
    let lasts = async |rng: &mut StdRng, range: &Range<u64>, owed: usize| {
        let pause = Duration::from_millis(rng.random_range(range.clone()));
        tokio::select! {
            () = stop.cancelled(), if owed == 0 => {}
            () = tokio::time::sleep(pause) => {}
        }
    };
    let mut stays: Option<Arc<dyn Fault>> = None;
    loop {
        lasts(&mut rng, &pace.calm, owed).await;
        if stop.is_cancelled() && owed == 0 {
            break;
        }
        let Some(fault) = deck.deal(&mut rng) else { continue };
        // A fault that comes again would be ended with what is left of its last time.
        if fault.company() == Company::Alone || stays.as_ref().is_some_and(|there| there.name() == fault.name()) {
            end(stays.take(), group, &recorder).await?;
        }
        begin(fault.as_ref(), group, &recorder, &mut rng).await?;
        lasts(&mut rng, &pace.storm, owed).await;
        // The older one first: whoever looks after its members when it ends finds nothing else broken.
        end(stays.take(), group, &recorder).await?;
        if fault.company() == Company::Stays && rng.random_bool(STAYS) {
            stays = Some(fault);
        } else {
            end(Some(fault), group, &recorder).await?;
        }
        owed = owed.saturating_sub(1);
    }
    end(stays, group, &recorder).await?;
    // Every fault has been ended. Who was a member once and is none any more is asked for nothing.
    recorder.nemesis(HEAL, &Note::End(json!({ "members": group.names() })));
    if group.ready(RECOVERY).await.is_ok() {
        return Ok(());
    }
    // A member may notice only afterwards that its disk had failed, and end itself: a person would start it again.
    processes::restart_ended(group).await?;
    group.ready(RECOVERY).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::check::available::faults;
    use crate::target::Failure;
    use async_trait::async_trait;
    use parking_lot::Mutex;
    use rand::SeedableRng;
    use std::collections::HashSet;
    use tricorn_testbed::StateFile;

    /// Members that are always well.
    struct Well(StateFile);

    #[async_trait]
    impl System for Well {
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

        async fn answers(&self, _name: &str) -> Result<(), Failure> {
            Ok(())
        }
    }

    /// A fault that breaks nothing, and remembers when: by the clock of the history, from and until.
    struct Told {
        name: &'static str,
        company: Company,
        recorder: Recorder,
        storms: Storms,
    }

    type Storms = Arc<Mutex<Vec<Storm>>>;

    #[derive(Debug, Clone)]
    struct Storm {
        name: &'static str,
        company: Company,
        from: u64,
        until: Option<u64>,
    }

    #[async_trait]
    impl Fault for Told {
        fn name(&self) -> &'static str {
            self.name
        }

        fn company(&self) -> Company {
            self.company
        }

        async fn begin(&self, _group: &dyn System, _rng: &mut StdRng) -> Result<Value> {
            let mut storms = self.storms.lock();
            storms.push(Storm { name: self.name, company: self.company, from: self.recorder.now(), until: None });
            Ok(json!(storms.len()))
        }

        async fn end(&self, _group: &dyn System) -> Result<()> {
            let now = self.recorder.now();
            let mut storms = self.storms.lock();
            storms.iter_mut().filter(|storm| storm.name == self.name && storm.until.is_none()).for_each(|storm| storm.until = Some(now));
            Ok(())
        }
    }

    const FAULTS: [(&str, Company); 5] = [
        ("slow", Company::Stays),
        ("lossy", Company::Stays),
        ("kill", Company::Strikes),
        ("cut", Company::Strikes),
        ("replace", Company::Alone),
    ];

    /// Plays faults until there were so many storms; what they did, and the notes of it.
    async fn played(faults: &[(&'static str, Company)], enough: usize, all: bool, seed: u64) -> (Vec<Storm>, Recorder) {
        let dir = tempfile::tempdir().unwrap();
        let (recorder, storms, stop) = (Recorder::default(), Storms::default(), CancellationToken::new());
        let told = |(name, company): &(&'static str, Company)| -> Arc<dyn Fault> {
            Arc::new(Told { name, company: *company, recorder: recorder.clone(), storms: storms.clone() })
        };
        let faults: Vec<_> = faults.iter().map(told).collect();
        let group = Well(StateFile::new(dir.path()).unwrap());
        let pace = Pace { calm: 1..3, storm: 1..3, all };
        let playing = run(&group, &faults, &pace, recorder.clone(), StdRng::seed_from_u64(seed), stop.clone());
        let timing = async {
            while storms.lock().len() < enough {
                tokio::task::yield_now().await;
            }
            stop.cancel();
        };
        let (broken, ()) = tokio::join!(playing, timing);
        broken.unwrap();
        let storms = storms.lock().clone();
        (storms, recorder)
    }

    /// What the reader of a history takes for a fault is what reports shade.
    #[tokio::test]
    async fn the_notes_tell_of_each_storm_once_and_of_nothing_else() {
        let (storms, recorder) = played(&FAULTS, 40, false, 1).await;
        let told = faults(&recorder.history());
        assert_eq!(told.len(), storms.len());
        for (number, (storm, told)) in storms.iter().zip(&told).enumerate() {
            assert_eq!((told.f.as_str(), &told.value), (storm.name, &json!(number + 1)));
            assert!(storm.until.is_some() && told.begin <= storm.from && told.end >= storm.until, "{told:?} is not {storm:?}");
        }
        // They are not longer than they must be: where no fault stays, all is well between two.
        let (_, recorder) = played(&FAULTS[2..], 20, false, 1).await;
        let told = faults(&recorder.history());
        assert!(told.array_windows().all(|[one, next]| one.end.unwrap() < next.begin), "{told:?}");
    }

    #[tokio::test]
    async fn who_may_stay_is_mixed_with_who_strikes_and_nobody_with_who_stands_alone() {
        let (storms, _) = played(&FAULTS, 100, false, 2).await;
        let mut mixed = HashSet::new();
        for (number, storm) in storms.iter().enumerate() {
            let there = storms[..number].iter().filter(|before| before.until.unwrap() > storm.from);
            let there: Vec<_> = there.map(|before| before.company).collect();
            assert!(there.is_empty() || there == [Company::Stays] && storm.company != Company::Alone, "{storm:?} with {there:?}");
            mixed.insert((storm.company == Company::Strikes, there.len()));
        }
        assert_eq!(mixed.len(), 4, "both kinds come alone and mixed: {mixed:?}");
    }

    #[tokio::test]
    async fn each_fault_has_its_turn_before_any_comes_again() {
        let (storms, _) = played(&FAULTS, 20, false, 3).await;
        for round in storms.as_chunks::<{ FAULTS.len() }>().0 {
            let names: HashSet<&str> = round.iter().map(|storm| storm.name).collect();
            assert_eq!(names.len(), FAULTS.len(), "{round:?}");
        }
    }

    #[tokio::test]
    async fn the_first_round_is_played_to_its_end_if_all_are_to_strike() {
        for (all, struck) in [(false, 0), (true, FAULTS.len())] {
            let (storms, _) = played(&FAULTS, 0, all, 4).await;
            assert_eq!(storms.len(), struck);
        }
    }
}
