//! Joining, trust, tokens and backups of a cluster.
