//! End-to-end tests: controllers.
