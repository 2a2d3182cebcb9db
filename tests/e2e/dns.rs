//! End-to-end tests: dns.
