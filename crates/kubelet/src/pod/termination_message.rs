//! Termination messages: the file that a container writes before it exits, or else the end of its log.

use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use tricorn_proto::cri;

use super::labels;
use crate::config::KubeletConfig;

const MAX_MESSAGE_BYTES: usize = 4096;
/// The limits on a message that `FallbackToLogsOnError` takes from the log.
const MAX_LOG_LINES: usize = 80;
const MAX_LOG_BYTES: usize = 2048;

/// The file on the host that is mounted at a container's `terminationMessagePath`.
pub(super) fn host_path(config: &KubeletConfig, uid: &str, container: &str, attempt: u32) -> PathBuf {
    config.pod_dir(uid).join("containers").join(container).join(attempt.to_string())
}

/// The termination message of an exited container. It follows the runtime's message, if there is one.
pub(super) fn read(config: &KubeletConfig, uid: &str, status: &cri::ContainerStatus, metadata: &cri::ContainerMetadata) -> String {
    let mut message = read_file_tail(&host_path(config, uid, &metadata.name, metadata.attempt)).unwrap_or_default();
    let policy = status.annotations.get(labels::TERMINATION_POLICY).map(String::as_str);
    if message.is_empty() && policy == Some("FallbackToLogsOnError") && status.exit_code != 0 {
        let lines = crate::logs::last_lines(Path::new(&status.log_path), MAX_LOG_LINES).unwrap_or_default();
        message = String::from_utf8_lossy(&lines[lines.len().saturating_sub(MAX_LOG_BYTES)..]).into_owned();
    }
    let separator = if message.is_empty() || status.message.is_empty() { "" } else { ": " };
    format!("{}{separator}{message}", status.message)
}

/// Reads only the end of the file, since the container controls its size.
fn read_file_tail(path: &Path) -> std::io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(MAX_MESSAGE_BYTES as u64)))?;
    let mut bytes = Vec::new();
    file.take(MAX_MESSAGE_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_the_end_of_a_huge_termination_message_is_read() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 36).unwrap();
        file.seek(SeekFrom::End(0)).unwrap();
        file.write_all(b"out of memory").unwrap();
        let message = read_file_tail(file.path()).unwrap();
        assert!(message.ends_with("out of memory"));
        assert_eq!(message.len(), MAX_MESSAGE_BYTES);
        file.as_file().set_len(0).unwrap();
        assert_eq!(read_file_tail(file.path()).unwrap(), "");
    }
}
