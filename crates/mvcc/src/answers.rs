//! An empty stand-in for the cache of repeated ranges, until the store no longer names it.

use crate::read::Reader;

/// Holds nothing.
#[derive(Default)]
// DELETE-WHEN-UNUSED
pub struct Answers(());

impl Reader<'_> {
    /// Does nothing.
    #[must_use]
    // DELETE-WHEN-UNUSED
    pub fn reusing(self, _answers: &Answers) -> Self {
        self
    }
}
