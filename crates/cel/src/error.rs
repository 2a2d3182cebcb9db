//! Errors of compilation and of evaluation, with cel-go's texts.

use std::fmt::{self, Write};
use std::sync::Arc;

pub(crate) const MAX_REPORTED_ISSUES: usize = 100;
const MAX_SNIPPET_BYTES: usize = 16_384;

/// Why an evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(Arc<(Severity, String)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    /// `true || error` is true.
    Ordinary,
    Abort,
    CostLimit,
}

impl Error {
    /// An error that `||`, `&&`, `all` and `exists` ignore if another operand decides the result.
    pub fn new(message: impl Into<String>) -> Self {
        Self(Arc::new((Severity::Ordinary, message.into())))
    }

    /// An error that ends the evaluation at once.
    pub fn abort(message: impl Into<String>) -> Self {
        Self(Arc::new((Severity::Abort, message.into())))
    }

    /// An operand has the wrong type.
    pub fn no_such_overload() -> Self {
        Self::new("no such overload")
    }

    /// The evaluation costs more than its limit. This is an abort.
    pub fn cost_limit() -> Self {
        Self(Arc::new((Severity::CostLimit, "operation cancelled: actual cost limit exceeded".to_owned())))
    }

    /// The evaluation builds values that are too large. This is an abort.
    pub fn memory_limit() -> Self {
        Self::abort("operation cancelled: memory limit exceeded")
    }

    /// Whether a higher cost limit might let the evaluation finish.
    pub fn is_cost_limit(&self) -> bool {
        self.0.0 == Severity::CostLimit
    }

    /// Whether the error ends the evaluation at once.
    pub fn is_abort(&self) -> bool {
        self.0.0 != Severity::Ordinary
    }

    /// The text of the error.
    pub fn message(&self) -> &str {
        &self.0.1
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}

/// A mistake in an expression.
#[derive(Debug)]
pub(crate) struct Issue {
    /// In bytes from the start of the source.
    pub offset: usize,
    pub message: String,
}

impl Issue {
    pub fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset, message: message.into() }
    }
}

/// Why an expression was refused. The text shows each mistake under its line of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError(pub(crate) String);

impl CompileError {
    /// A mistake of the expression as a whole.
    pub(crate) fn unlocated(message: &str) -> Self {
        Self(format!("ERROR: <input>:-1:0: {message}"))
    }

    pub(crate) fn from_issues(source: &str, mut issues: Vec<Issue>) -> Self {
        let omitted = issues.len().saturating_sub(MAX_REPORTED_ISSUES);
        issues.truncate(MAX_REPORTED_ISSUES);
        issues.sort_by_key(|issue| issue.offset);
        let mut lines: Vec<String> = issues.iter().map(|issue| describe(source, issue)).collect();
        if omitted > 0 {
            lines.push(format!("{omitted} more errors were truncated"));
        }
        Self(lines.join("\n"))
    }
}

fn describe(source: &str, issue: &Issue) -> String {
    let (before, after) = source.split_at(source.floor_char_boundary(issue.offset));
    let line_number = before.matches('\n').count() + 1;
    let left = before.rsplit('\n').next().unwrap_or_default();
    let right = after.split('\n').next().unwrap_or_default();
    let mut text = format!("ERROR: <input>:{line_number}:{}: {}", left.chars().count() + 1, issue.message);
    if !source.is_empty() && left.len() + right.len() <= MAX_SNIPPET_BYTES {
        let dots: String = left.chars().map(|c| if c.is_ascii() { '.' } else { '\u{ff0e}' }).collect();
        let caret = if right.chars().next().is_none_or(|c| c.is_ascii()) { '^' } else { '\u{ff3e}' };
        let _ = write!(text, "\n | {}\n | {dots}{caret}", [left, right].concat().replace('\t', " "));
    }
    text
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CompileError {}
