//! End-to-end tests: disruption.
