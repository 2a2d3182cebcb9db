//! End-to-end tests: registries.
