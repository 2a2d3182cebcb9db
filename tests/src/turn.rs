//! Whose turn it is: all tests are threads of one program, and a test may measure how fast a cluster recovers.

use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::command::run;

static MACHINE: RwLock<()> = RwLock::const_new(());

/// The machine for this test alone, as long as the guard lives: for hosts in namespaces, and for what is timed.
pub async fn alone() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().await
}

/// The machine together with other tests of this kind, but with none that wants it [`alone`].
pub async fn together() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().await
}

/// Lowers the priority of this thread, which the programs that it starts inherit: Linux keeps one for each thread.
pub(crate) async fn give_way() {
    let thread = std::fs::read_link("/proc/thread-self").expect("this thread's folder");
    let id = thread.file_name().and_then(|id| id.to_str()).expect("this thread's number");
    run("renice", &["--priority", "19", "--pid", id], &[]).await.ok();
}
