//! Reads the text files that people write or copy: configuration, tokens and kubeconfigs.

use std::io;
use std::path::Path;

/// Reads UTF-8, or UTF-16 if a byte order mark says so, and drops the mark. Invalid bytes become U+FFFD, so that a comment in another
/// encoding does no harm.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(match &std::fs::read(path)?[..] {
        [0xff, 0xfe, text @ ..] => String::from_utf16le_lossy(text),
        [0xfe, 0xff, text @ ..] => String::from_utf16be_lossy(text),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8_lossy(text).into_owned(),
    })
}
