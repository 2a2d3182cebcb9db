//! Operating a cluster: startup and shutdown, logging, failover, backups and benchmarks.

mod backup;
mod bench;
mod failover;
mod up_and_down;
mod webhook_failover;
