//! A bound on what a pod has the node put together. A few lines of a manifest can name the same megabyte again and again, or double a
//! text forty times, and all of it would be held by the kubelet, outside of the pod's limits.

/// Bytes that something may still grow by.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    what: &'static str,
    mebibytes: usize,
    taken: usize,
}

impl Room {
    /// For a container's variables; the kernel starts no program with more.
    pub const ENVIRONMENT: Self = Self { what: "the environment", mebibytes: 6, taken: 0 };
    /// The same for its command and arguments.
    pub const COMMAND: Self = Self { what: "the command", mebibytes: 6, taken: 0 };
    /// For the path of one mount.
    pub const SUB_PATH: Self = Self { what: "the subPath", mebibytes: 1, taken: 0 };
    /// For the files of all of a pod's volumes that are made of API objects.
    pub const FILES: Self = Self { what: "what the pod's volumes are filled with", mebibytes: 128, taken: 0 };

    /// Takes so many, or says that they are too many.
    pub fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.taken = self.taken.saturating_add(bytes);
        if self.taken > self.mebibytes << 20 { Err(format!("{} comes to more than {} MiB", self.what, self.mebibytes)) } else { Ok(()) }
    }
}
