//! The eviction thresholds, and the flags that set them.

use std::time::Duration;

use tricorn_meta::Quantity;

use super::signal::Signal;

const DEFAULT_HARD: &str = "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%,imagefs.available<5%,imagefs.inodesFree<5%";
const DEFAULT_TRANSITION_PERIOD: Duration = Duration::from_mins(5);

/// The texts of the eviction flags, in upstream's syntax. `None` stands for the default.
#[derive(Debug, Clone, Copy, Default)]
pub struct EvictionFlags<'a> {
    /// Such as `memory.available<100Mi,nodefs.available<5%`.
    pub hard: Option<&'a str>,
    /// Thresholds that must hold for a grace period.
    pub soft: Option<&'a str>,
    /// Such as `memory.available=1m30s`.
    pub soft_grace_period: Option<&'a str>,
    /// Such as `nodefs.available=1Gi`.
    pub minimum_reclaim: Option<&'a str>,
    /// The longest grace period of a pod that a soft threshold evicts.
    pub max_pod_grace_period: Option<Duration>,
    /// How long a pressure condition stays after the pressure has ended.
    pub pressure_transition_period: Option<Duration>,
}

/// An amount of a resource.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process IDs.
    Absolute(Quantity),
    /// A share of the capacity.
    Percent(f64),
}

impl Amount {
    /// Its value for a resource of this size.
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Absolute(quantity) => quantity.value() as u64,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }

    fn parse(text: &str) -> Result<Self, String> {
        let amount = match text.strip_suffix('%') {
            Some(number) => number.parse().ok().filter(|percent| (0.0..=100.0).contains(percent)).map(Self::Percent),
            None => text.parse().ok().filter(|quantity: &Quantity| !quantity.is_negative()).map(Self::Absolute),
        };
        amount.ok_or_else(|| format!("{text:?} is neither a quantity such as 500Mi nor a percentage from 0% to 100%"))
    }
}

impl std::fmt::Display for Amount {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Absolute(quantity) => quantity.fmt(formatter),
            Self::Percent(percent) => write!(formatter, "{percent}%"),
        }
    }
}

/// The least that must be available of a resource.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// The resource.
    pub signal: Signal,
    /// The threshold is met when less is available.
    pub amount: Amount,
    /// How long a soft threshold must be met before pods are evicted. A hard one has none.
    pub grace_period: Option<Duration>,
    /// How much more than `amount` must be available before evictions stop.
    pub minimum_reclaim: Option<Amount>,
}

/// The settings of the eviction manager.
#[derive(Debug, Clone)]
pub struct EvictionConfig {
    /// The hard thresholds, then the soft ones.
    pub thresholds: Vec<Threshold>,
    /// The longest grace period of a pod that a soft threshold evicts.
    pub max_pod_grace_period: Duration,
    /// How long a pressure condition stays after the pressure has ended.
    pub pressure_transition_period: Duration,
}

impl Default for EvictionConfig {
    fn default() -> Self {
        let hard = parse_thresholds("", DEFAULT_HARD).unwrap_or_default();
        Self { thresholds: hard, max_pod_grace_period: Duration::ZERO, pressure_transition_period: DEFAULT_TRANSITION_PERIOD }
    }
}

impl EvictionConfig {
    /// Parses the flags. An error names the flag.
    pub fn parse(flags: EvictionFlags<'_>) -> Result<Self, String> {
        let mut thresholds = parse_thresholds("--eviction-hard", flags.hard.unwrap_or(DEFAULT_HARD))?;
        let grace_periods = flags.soft_grace_period.unwrap_or_default();
        let grace_periods = parse_list("--eviction-soft-grace-period", grace_periods, '=', tricorn_meta::time::parse_duration)?;
        for soft in parse_thresholds("--eviction-soft", flags.soft.unwrap_or_default())? {
            let name = soft.signal.name();
            let missing =
                || format!("--eviction-soft: {name} has no grace period; add one, such as --eviction-soft-grace-period={name}=1m30s");
            thresholds.push(Threshold { grace_period: Some(find(&grace_periods, soft.signal).ok_or_else(missing)?), ..soft });
        }
        let reclaims = parse_list("--eviction-minimum-reclaim", flags.minimum_reclaim.unwrap_or_default(), '=', Amount::parse)?;
        for threshold in &mut thresholds {
            threshold.minimum_reclaim = find(&reclaims, threshold.signal);
        }
        Ok(Self {
            thresholds,
            max_pod_grace_period: flags.max_pod_grace_period.unwrap_or_default(),
            pressure_transition_period: flags.pressure_transition_period.unwrap_or(DEFAULT_TRANSITION_PERIOD),
        })
    }

    /// What the hard threshold keeps free of a memory of this size.
    pub fn hard_memory_bytes(&self, capacity_bytes: i64) -> i64 {
        self.hard(Signal::Memory).map_or(0, |hard| hard.amount.of(capacity_bytes as u64) as i64)
    }

    /// What the hard threshold keeps free of a node file system of this size.
    pub fn hard_storage_bytes(&self, capacity_bytes: i64) -> i64 {
        self.hard(Signal::NodeFs).map_or(0, |hard| hard.amount.of(capacity_bytes as u64) as i64)
    }

    fn hard(&self, signal: Signal) -> Option<&Threshold> {
        self.thresholds.iter().find(|threshold| threshold.signal == signal && threshold.grace_period.is_none())
    }

    /// The thresholds that are enforced. The hard one for the host's memory also applies to the memory that pods may use together.
    pub(super) fn enforced(&self) -> impl Iterator<Item = Threshold> {
        let allocatable = self.hard(Signal::Memory).map(|hard| Threshold { signal: Signal::AllocatableMemory, ..*hard });
        self.thresholds.iter().copied().chain(allocatable)
    }
}

fn find<T: Copy>(list: &[(Signal, T)], wanted: Signal) -> Option<T> {
    list.iter().find(|(signal, _)| *signal == wanted).map(|(_, value)| *value)
}

fn parse_thresholds(flag: &str, text: &str) -> Result<Vec<Threshold>, String> {
    let amounts = parse_list(flag, text, '<', |text| match Amount::parse(text)? {
        Amount::Absolute(quantity) if quantity.is_zero() => Err("a threshold must be positive; 0% turns it off".to_owned()),
        amount => Ok(amount),
    })?;
    let enabled = amounts.into_iter().filter(|(_, amount)| ![Amount::Percent(0.0), Amount::Percent(100.0)].contains(amount));
    Ok(enabled.map(|(signal, amount)| Threshold { signal, amount, grace_period: None, minimum_reclaim: None }).collect())
}

/// Parses `SIGNAL<VALUE,...` or `SIGNAL=VALUE,...`.
fn parse_list<T: Copy>(flag: &str, text: &str, separator: char, parse: fn(&str) -> Result<T, String>) -> Result<Vec<(Signal, T)>, String> {
    let mut list = Vec::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, value) = item.split_once(separator).ok_or_else(|| format!("{flag}: {item:?} is not SIGNAL{separator}VALUE"))?;
        let name = name.trim();
        let signal = Signal::CONFIGURABLE
            .into_iter()
            .find(|signal| signal.name() == name)
            .ok_or_else(|| format!("{flag}: unknown signal {name:?}; use one of {}", Signal::CONFIGURABLE.map(Signal::name).join(", ")))?;
        if find(&list, signal).is_some() {
            return Err(format!("{flag}: {name} is given twice"));
        }
        list.push((signal, parse(value.trim()).map_err(|error| format!("{flag}: {name}: {error}"))?));
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_replaces_all_default_thresholds() {
        let reserved =
            |config: EvictionConfig| (config.enforced().count(), config.hard_memory_bytes(1000), config.hard_storage_bytes(1000));
        let with = |hard| reserved(EvictionConfig::parse(EvictionFlags { hard, ..Default::default() }).unwrap());
        assert_eq!([reserved(EvictionConfig::default()), with(None)], [(6, 100 << 20, 50); 2]);
        assert_eq!(with(Some("memory.available<12.5%, pid.available<0%")), (2, 125, 0));
        assert_eq!(with(Some("")), (0, 0, 0));
    }

    #[test]
    fn an_error_names_the_flag() {
        let none = EvictionFlags::default();
        for (flags, start) in [
            (EvictionFlags { hard: Some("memory.available=1Gi"), ..none }, "--eviction-hard: \"memory.available=1Gi\" is not SIGNAL<VALUE"),
            (EvictionFlags { hard: Some("memory<1Gi"), ..none }, "--eviction-hard: unknown signal \"memory\""),
            (EvictionFlags { hard: Some("pid.available<0"), ..none }, "--eviction-hard: pid.available: a threshold must be positive"),
            (EvictionFlags { hard: Some("pid.available<1,pid.available<2"), ..none }, "--eviction-hard: pid.available is given twice"),
            (EvictionFlags { soft: Some("nodefs.available<101%"), ..none }, "--eviction-soft: nodefs.available: \"101%\""),
            (EvictionFlags { soft: Some("nodefs.available<9%"), ..none }, "--eviction-soft: nodefs.available has no grace period"),
            (EvictionFlags { soft_grace_period: Some("nodefs.available=x"), ..none }, "--eviction-soft-grace-period: nodefs.available"),
            (EvictionFlags { minimum_reclaim: Some("nodefs.available=-1"), ..none }, "--eviction-minimum-reclaim: nodefs.available"),
        ] {
            let error = EvictionConfig::parse(flags).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
