//! The parameters of a run, derived from its seed: cluster size, network conditions, faults and duration.

use crate::network::NetworkConditions;
use crate::rng::Rng;
use std::fmt;
use std::time::Duration;
use tricorn_store::Timing;

/// A kind of fault. The variant names are the values of `--faults`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A member loses power at an arbitrary step. Some or all of its unsynced writes are lost.
    Crash,
    /// All members lose their power at once.
    PowerCut,
    /// A member is shut down gracefully and restarted.
    Restart,
    /// Messages get lost between some members, in one direction or both.
    Partition,
    /// Connections are reset.
    Reset,
    /// A member is paused for a while, like a suspended virtual machine.
    Freeze,
    /// A member's wall clock jumps.
    Clock,
    /// Disks become slow.
    SlowDisk,
    /// The network becomes slow.
    SlowNetwork,
    /// An fsync fails.
    SyncError,
    /// Leadership is transferred.
    Transfer,
    /// A member is added or removed.
    Membership,
    /// A disk is lost, and its member is replaced.
    Loss,
    /// A member's state is corrupted, visibly to every read or only to a scrub. It is repaired with a snapshot.
    Rot,
    /// A member's log is corrupted, which a restart or a scrub detects. The member rejoins without its log.
    Amnesia,
}

/// All kinds of fault.
pub const FAULTS: [Fault; 15] = [
    Fault::Crash,
    Fault::PowerCut,
    Fault::Restart,
    Fault::Partition,
    Fault::Reset,
    Fault::Freeze,
    Fault::Clock,
    Fault::SlowDisk,
    Fault::SlowNetwork,
    Fault::SyncError,
    Fault::Transfer,
    Fault::Membership,
    Fault::Loss,
    Fault::Rot,
    Fault::Amnesia,
];

/// Joins the names of faults or mutations with commas, in the form that the command line accepts.
#[must_use]
pub fn join_names(variants: &[impl fmt::Debug]) -> String {
    variants.iter().map(|variant| format!("{variant:?}")).collect::<Vec<_>>().join(",")
}

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed that everything is derived from.
    pub seed: u64,
    /// Initial members.
    pub members: usize,
    /// Clients that read and write.
    pub clients: usize,
    /// Keys that the clients contend for.
    pub keys: u64,
    /// How long faults are injected.
    pub fault_duration: Duration,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// Maximum time between two faults.
    pub pause_ms: u64,
    /// Network latency and loss.
    pub conditions: NetworkConditions,
    /// Maximum disk latency.
    pub disk_ms: u32,
    /// How many of a thousand task steps yield to other tasks first, which varies the schedule.
    pub yield_per_mille: u32,
    /// Heartbeats, elections, snapshots.
    pub timing: Timing,
}

impl Plan {
    /// Derives the plan from the seed. `only` overrides the faults.
    #[must_use]
    pub fn new(seed: u64, only: Option<&[Fault]>) -> Self {
        let mut rng = Rng::new(seed, "plan");
        // Use only some faults in each run, because all of them together would mask each other.
        let share = [200, 400, 700][rng.index(3)];
        let faults: Vec<Fault> = FAULTS.into_iter().filter(|_| rng.chance(share)).collect();
        let faults = only.map_or(faults, <[Fault]>::to_vec);
        let slowest = [3, 10, 40][rng.index(3)];
        let conditions = NetworkConditions {
            latency_ms: (0, slowest),
            lost_per_mille: [0, 0, 10, 50][rng.index(4)],
            duplicated_per_mille: [0, 100][rng.index(2)],
        };
        let snapshot_entries = [40, 150, 1000][rng.index(3)];
        let timing = Timing {
            request: Duration::from_secs(4),
            snapshot_entries,
            keep_entries: rng.between(0, snapshot_entries / 2),
            // Chosen so that sometimes the byte limit applies first, and sometimes the entry limit.
            keep_bytes: snapshot_entries * 40,
            max_proposals: 64,
            ..Timing::default()
        };
        Self {
            seed,
            members: [3, 3, 3, 5][rng.index(4)],
            clients: rng.index(4) + 2,
            keys: rng.between(2, 8),
            fault_duration: Duration::from_secs(rng.between(8, 20)),
            faults,
            pause_ms: [600, 1500, 4000][rng.index(3)],
            conditions,
            disk_ms: [0, 3, 20][rng.index(3)],
            yield_per_mille: [0, 20, 200][rng.index(3)],
            timing,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} members, {} clients, {} s of faults [{}], latency {}..{} ms, {} of 1000 messages lost, disks up to {} ms, {} of 1000 steps yield, \
             snapshots every {} entries",
            self.members,
            self.clients,
            self.fault_duration.as_secs(),
            join_names(&self.faults),
            self.conditions.latency_ms.0,
            self.conditions.latency_ms.1,
            self.conditions.lost_per_mille,
            self.disk_ms,
            self.yield_per_mille,
            self.timing.snapshot_entries
        )
    }
}
