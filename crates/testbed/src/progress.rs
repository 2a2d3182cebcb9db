//! Progress reporting for starting a cluster.

/// Receives the steps of starting a cluster.
pub trait Progress: Send + Sync {
    /// Starts a step, which completes the previous one.
    fn step(&self, what: &str);
    /// Reports a message on its own line.
    fn note(&self, what: &str);
}

/// Reports progress only in the debug log.
#[derive(Debug, Default, Clone, Copy)]
pub struct Silent;

impl Progress for Silent {
    fn step(&self, what: &str) {
        tracing::debug!(step = what, "starting a step");
    }

    fn note(&self, what: &str) {
        tracing::debug!(note = what, "progress note");
    }
}
