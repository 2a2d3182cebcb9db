//! Progress of long commands on standard error: a spinner on a terminal, plain lines otherwise.

use std::io::IsTerminal;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use tricorn_testbed::Progress;

/// A progress display that is told how the last step ended.
pub trait ProgressDisplay: Progress {
    /// The last step succeeded.
    fn finish(&self) {}
    /// The last step failed.
    fn abandon(&self) {}
}

/// The display that suits standard error.
pub fn for_stderr() -> Box<dyn ProgressDisplay> {
    if std::io::stderr().is_terminal() { Box::new(Spinner::new()) } else { Box::new(Lines) }
}

/// Shows a spinner during a step, and leaves a line with its duration afterwards.
struct Spinner {
    bar: ProgressBar,
    current: Mutex<Option<(String, Instant)>>,
}

impl Spinner {
    fn new() -> Self {
        let bar = ProgressBar::new_spinner();
        if let Ok(style) = ProgressStyle::with_template("{spinner:.cyan} {msg} {elapsed:.dim}") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(Duration::from_millis(100));
        Self { bar, current: Mutex::new(None) }
    }

    fn end(&self, mark: &str) {
        let ended = self.current.lock().ok().and_then(|mut current| current.take());
        if let Some((what, since)) = ended {
            self.bar.println(format!("{mark} {what} ({:.1} s)", since.elapsed().as_secs_f32()));
        }
    }
}

impl Progress for Spinner {
    fn step(&self, what: &str) {
        self.end("✓");
        self.bar.reset_elapsed();
        self.bar.set_message(what.to_owned());
        if let Ok(mut current) = self.current.lock() {
            *current = Some((what.to_owned(), Instant::now()));
        }
    }

    fn note(&self, what: &str) {
        self.bar.println(format!("  {what}"));
    }
}

impl ProgressDisplay for Spinner {
    fn finish(&self) {
        self.end("✓");
        self.bar.finish_and_clear();
    }

    fn abandon(&self) {
        self.end("✗");
        self.bar.finish_and_clear();
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// Prints one line for each step.
struct Lines;

impl Progress for Lines {
    fn step(&self, what: &str) {
        eprintln!("{what}");
    }

    fn note(&self, what: &str) {
        eprintln!("{what}");
    }
}

impl ProgressDisplay for Lines {}
