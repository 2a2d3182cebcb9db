//! Limits on the data that the kubelet expands for a pod. A short manifest can reference the same megabyte many times, or double a variable
//! forty times, and the result would be held in the kubelet's memory, outside the pod's limits.

/// A size limit, and the bytes that have been counted against it.
#[derive(Debug, Clone, Copy)]
pub struct SizeLimit {
    subject: &'static str,
    max_mebibytes: usize,
    used_bytes: usize,
}

impl SizeLimit {
    /// For a container's environment variables. The kernel starts no program with more.
    pub const ENVIRONMENT: Self = Self::new("the environment", 6);
    /// For a container's command and arguments.
    pub const COMMAND: Self = Self::new("the command", 6);
    /// For the `subPathExpr` of one mount.
    pub const SUB_PATH: Self = Self::new("the subPath", 1);
    /// For the files of all of a pod's volumes that are made from API objects.
    pub const FILES: Self = Self::new("the content of the pod's volumes", 128);

    const fn new(subject: &'static str, max_mebibytes: usize) -> Self {
        Self { subject, max_mebibytes, used_bytes: 0 }
    }

    /// Counts `bytes` against the limit, and fails if it is exceeded.
    pub fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > self.max_mebibytes << 20 {
            return Err(format!("{} exceeds the limit of {} MiB", self.subject, self.max_mebibytes));
        }
        Ok(())
    }
}
