//! The process's standing with the kernel's OOM killer.

/// Lower than that of any pod, which is -997 at the least.
const OOM_SCORE_ADJ: &str = "-999";

/// Has the kernel kill pods before this process when the machine runs out of memory. That takes CAP_SYS_RESOURCE.
pub fn protect() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "failed to lower the OOM score");
    }
}
