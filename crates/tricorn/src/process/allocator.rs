//! jemalloc and its settings. The variable `MALLOC_CONF` overrides them.

use std::ptr::null_mut;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Two arenas, because each holds its own free memory. A background thread returns memory to the kernel after 250 ms, even when idle. There
/// is only one such thread: a second could be starting just as `host exec` replaces the process, and would print an error. Transparent
/// huge pages would mostly stay unused, and inflate resident memory.
// SAFETY: jemalloc defines this symbol weakly and only reads it, as a pointer to a NUL-terminated string, which this reference is.
#[unsafe(export_name = "malloc_conf")]
static OPTIONS: &[u8; 87] = b"narenas:2,dirty_decay_ms:250,background_thread:true,max_background_threads:1,thp:never\0";

/// How long a server keeps freed memory.
const SERVER_DECAY_MS: isize = 5000;

/// Keeps freed memory longer. The API server allocates megabytes for each list and burst of events, and the kernel would have to zero them
/// each time. Call it before the first thread starts, which creates the second arena. Returns whether the setting was applied.
pub fn use_server_decay_time() -> bool {
    let mut millis = SERVER_DECAY_MS;
    std::env::var_os("MALLOC_CONF").is_none()
        && [c"arenas.dirty_decay_ms", c"arena.0.dirty_decay_ms"].iter().all(|name| {
            // SAFETY: the name is NUL-terminated, no old value is requested, and both settings are an `ssize_t` that is only read.
            0 == unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), (&raw mut millis).cast(), size_of::<isize>()) }
        })
}

/// Takes back a server's ban on transparent huge pages, which containers would inherit. jemalloc's own memory stays without them.
pub fn allow_huge_pages_in_children() {
    if let Err(error) = nix::sys::prctl::set_thp_disable(false) {
        tracing::warn!(%error, "failed to allow transparent huge pages; containers will not get them");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn jemalloc_accepts_the_settings() {
        assert_eq!(super::use_server_decay_time(), std::env::var_os("MALLOC_CONF").is_none());
    }
}
