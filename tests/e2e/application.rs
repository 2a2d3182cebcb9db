//! End-to-end tests: application.
