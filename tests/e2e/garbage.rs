//! End-to-end tests: garbage.
