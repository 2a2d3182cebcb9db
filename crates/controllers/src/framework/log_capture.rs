//! Captures the warnings and errors that a test logs.

use std::cell::RefCell;
use std::io;

thread_local! {
    static LINES: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The warnings and errors logged on this thread. A `#[tokio::test]` runs all its tasks on one thread, so tests do not see each other's.
pub(crate) struct WarningLog;

impl WarningLog {
    /// Starts with an empty log.
    pub(crate) fn capture() -> Self {
        // The subscriber is global because `tracing` caches per call site whether it is enabled, and a test thread without a subscriber
        // could disable a call site for all. Only the first call installs it.
        let _ = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false).with_writer(|| Self).try_init();
        LINES.take();
        Self
    }

    /// Returns the lines logged so far, and clears them.
    pub(crate) fn take(&self) -> String {
        String::from_utf8_lossy(&LINES.take()).into_owned()
    }
}

impl io::Write for WarningLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LINES.with_borrow_mut(|lines| lines.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
