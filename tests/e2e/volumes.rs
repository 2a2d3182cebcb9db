//! End-to-end tests: volumes.
