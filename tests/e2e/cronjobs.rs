//! End-to-end tests: cronjobs.
