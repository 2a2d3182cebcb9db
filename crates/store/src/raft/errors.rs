//! Plain texts for openraft's errors, whose own `Display` has decimal member ids and `Debug` output.

use crate::types::Types;
use std::io;

use openraft::errors::Fatal;

/// Why Raft has stopped.
pub(crate) fn describe_fatal(error: &Fatal<Types>) -> String {
    match error {
        Fatal::StorageError(error) => format!("Raft storage failed: {}", storage_cause(&error.to_string())),
        Fatal::Panicked => "the Raft task panicked".to_owned(),
        Fatal::Stopped => "Raft has stopped".to_owned(),
    }
}

/// [`describe_fatal`] as an I/O error.
pub(crate) fn fatal_to_io(error: Fatal<Types>) -> io::Error {
    io::Error::other(describe_fatal(&error))
}

/// The cause in `when VERB SUBJECT: CAUSE`. openraft has no accessor for it, and the subject may contain colons in parentheses.
fn storage_cause(text: &str) -> &str {
    let mut depth = 0;
    let is_separator = |character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        character == ':' && depth == 0
    };
    text.split_once(is_separator).map_or(text, |(_, cause)| cause.trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;
    use openraft::StorageError;
    use openraft::errors::ErrorSource;

    #[test]
    fn a_storage_error_shows_only_its_cause() {
        let error = StorageError::<Types>::apply(log_id(3, 7), ErrorSource::from_string("write: disk full"));
        assert_eq!(describe_fatal(&Fatal::StorageError(error)), "Raft storage failed: write: disk full");
    }
}
