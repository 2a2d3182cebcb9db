//! Shares the machine between tests. They are threads of one process, and some measure how fast a cluster recovers.

use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::command::run;

static MACHINE: RwLock<()> = RwLock::const_new(());

/// Takes the machine exclusively, for tests that use network namespaces or assert on timing.
pub async fn lock_exclusive() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().await
}

/// Shares the machine with other tests, except those that hold [`lock_exclusive`].
pub async fn lock_shared() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().await
}

/// Lowers this thread's CPU priority. Linux keeps one per thread, and child processes inherit it.
pub(crate) async fn lower_priority() {
    let thread = std::fs::read_link("/proc/thread-self").expect("this thread's /proc directory");
    let id = thread.file_name().and_then(|id| id.to_str()).expect("this thread's id");
    run("renice", &["--priority", "19", "--pid", id], &[]).await.ok();
}
