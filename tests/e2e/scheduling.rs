//! End-to-end tests: scheduling.
