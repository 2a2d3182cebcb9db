//! Where memory comes from, and when it goes back to the system. The variable `MALLOC_CONF` has the last word.

use std::ptr::null_mut;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Few arenas, since each keeps free memory of its own; what has been free for a quarter of a second goes back, also while nothing is asked
/// for. One thread sees to that: a second may be started just as `host exec` replaces the process, and complain.
// SAFETY: jemalloc defines this name weakly, and only reads it, as a pointer to text that ends with a zero. A reference to an array is one.
#[unsafe(export_name = "malloc_conf")]
static OPTIONS: &[u8; 77] = b"narenas:2,dirty_decay_ms:250,background_thread:true,max_background_threads:1\0";

/// How long a server keeps it.
const SERVER_DECAY_MS: isize = 5000;

/// Keeps free memory for seconds. The API takes and frees megabytes with each list and each burst of events, and would have the kernel clear them anew
/// each time. To be called before there are threads: the second arena is made with the first of those. Answers whether it was done.
pub fn keep_for_bursts() -> bool {
    let mut millis = SERVER_DECAY_MS;
    std::env::var_os("MALLOC_CONF").is_none()
        && [c"arenas.dirty_decay_ms", c"arena.0.dirty_decay_ms"].iter().all(|name| {
            // SAFETY: the name ends with a zero, nothing is asked for in return, and both settings are an `ssize_t`, which is only read.
            0 == unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), (&raw mut millis).cast(), size_of::<isize>()) }
        })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_allocator_knows_the_settings() {
        assert_eq!(super::keep_for_bursts(), std::env::var_os("MALLOC_CONF").is_none());
    }
}
