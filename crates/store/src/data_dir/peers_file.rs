//! The file `peers`: where to reach the other members when the state, which also knows, is damaged.

use crate::engine::Disk;
use std::io;

/// One line for each other member: its id in hexadecimal, then its peer URLs.
pub(crate) const PEERS_FILE: &str = "peers";

/// The id of each other member, and its peer URLs.
pub(crate) type PeerUrls = Vec<(u64, Vec<String>)>;

/// Writes the file from the id and peer URLs of every member, unless it is unchanged. Blocks.
pub(crate) fn write_peers<'a>(disk: &dyn Disk, me: u64, members: impl Iterator<Item = (u64, &'a [String])>) -> io::Result<()> {
    let lines: Vec<String> = members.filter(|(id, _)| *id != me).map(|(id, urls)| format!("{id:x} {}\n", urls.join(" "))).collect();
    let content = lines.concat().into_bytes();
    if disk.read(PEERS_FILE)?.unwrap_or_default() == content { Ok(()) } else { disk.replace(PEERS_FILE, &content) }
}

/// Parses the file. It needs no checksum: a member refuses requests that are meant for another.
pub(crate) fn peers_in(text: &str) -> PeerUrls {
    let peer = |line: &str| {
        let mut words = line.split_whitespace();
        Some((u64::from_str_radix(words.next()?, 16).ok()?, words.map(str::to_owned).collect()))
    };
    text.lines().filter_map(peer).collect()
}
