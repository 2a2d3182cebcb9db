//! The file `state.current`, which names the engine that holds the state. Replacing it installs a snapshot atomically.

use crate::engine::Disk;
use std::io;

pub(crate) const FILE: &str = "state.current";
/// While [`FILE`] is damaged, this file names the engine into which a state is being fetched.
pub(crate) const INCOMING_FILE: &str = "state.coming";
/// The first engine of a member.
pub(crate) const FIRST: &str = "state-1";

/// The name of the engine in use. `None` if none has been named yet, which means [`FIRST`].
///
/// A damaged name or a missing engine is an error: otherwise the member would start with an empty state and a log that no longer reaches
/// back to it.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<String>> {
    let engines: Vec<String> = disk.engines()?.into_iter().filter(|name| name.starts_with("state-")).collect();
    let Some(content) = disk.read(FILE)? else {
        return match engines.iter().find(|name| *name != FIRST) {
            Some(name) => Err(damaged(&format!("is missing, though there is {name}"))),
            None => Ok(None),
        };
    };
    let content = String::from_utf8(content).map_err(|_| damaged("holds no name"))?;
    let (name, _) = content.split_once(' ').ok_or_else(|| damaged("holds no checksum"))?;
    if content != with_checksum(name) {
        return Err(damaged("holds a name that does not match its checksum"));
    }
    if name != FIRST && !engines.iter().any(|there| there == name) {
        return Err(damaged(&format!("names {name}, which is not there")));
    }
    Ok(Some(name.to_owned()))
}

/// Makes `name` the engine in use from the next start on.
pub(crate) fn write(disk: &dyn Disk, name: &str) -> io::Result<()> {
    disk.replace(FILE, with_checksum(name).as_bytes())
}

/// The name of the engine that replaces this one.
pub(crate) fn next(name: &str) -> String {
    format!("state-{}", number(name).saturating_add(1))
}

/// A name for a new engine that no start can mistake for the one in use, even if [`FILE`] is damaged or names a missing engine. The same
/// name is returned until [`INCOMING_FILE`] is cleared, so that crashes do not pile up partial states.
pub(crate) fn unused(disk: &dyn Disk) -> io::Result<String> {
    if let Ok(used) = read(disk) {
        return Ok(next(used.as_deref().unwrap_or(FIRST)));
    }
    let (mut taken, coming) = (disk.engines()?, disk.read(INCOMING_FILE)?.unwrap_or_default());
    if let Some(name) = taken.iter().find(|name| with_checksum(name).as_bytes() == coming) {
        return Ok(name.clone());
    }
    taken.push(FIRST.to_owned());
    taken.extend(String::from_utf8_lossy(&disk.read(FILE)?.unwrap_or_default()).split(' ').next().map(str::to_owned));
    let name = next(taken.iter().max_by_key(|name| number(name)).map_or(FIRST, String::as_str));
    disk.replace(INCOMING_FILE, with_checksum(&name).as_bytes()).map(|()| name)
}

fn number(name: &str) -> u64 {
    name.strip_prefix("state-").and_then(|number| number.parse().ok()).unwrap_or(0)
}

fn with_checksum(name: &str) -> String {
    format!("{name} {:08x}\n", crc32c::crc32c(name.as_bytes()))
}

fn damaged(how: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{FILE} is damaged: it {how}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::engine::MemoryDisk;
    use crate::engine::Purpose;

    fn disk(engines: &[&str], current: Option<&[u8]>) -> MemoryDisk {
        let disk = MemoryDisk::default();
        for name in engines {
            disk.open(name, Purpose::State).unwrap();
        }
        if let Some(content) = current {
            disk.replace(FILE, content).unwrap();
        }
        disk
    }

    #[test]
    fn a_written_name_is_read_back() {
        let disk = disk(&["state-2"], None);
        write(&disk, "state-2").unwrap();
        assert_eq!(read(&disk).unwrap().as_deref(), Some("state-2"));
    }

    #[test]
    fn an_empty_directory_has_no_name() {
        assert_eq!(read(&disk(&[], None)).unwrap(), None);
        // As a restored snapshot leaves it.
        assert_eq!(read(&disk(&["state-1"], None)).unwrap(), None);
    }

    #[test]
    fn the_first_engine_may_be_named_before_it_exists() {
        let disk = disk(&[], None);
        write(&disk, FIRST).unwrap();
        assert_eq!(read(&disk).unwrap().as_deref(), Some(FIRST));
    }

    #[test]
    fn any_bit_flip_or_truncation_is_detected() {
        let whole = with_checksum("state-2").into_bytes();
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut hit = whole.clone();
                hit[at] ^= 1 << bit;
                let refused = read(&disk(&["state-2", "state-3"], Some(&hit))).unwrap_err().to_string();
                assert!(refused.contains("state.current is damaged"), "{refused}");
            }
            read(&disk(&["state-2"], Some(&whole[..at]))).unwrap_err();
        }
    }

    #[test]
    fn no_engine_that_may_be_in_use_is_overwritten() {
        let engines = ["raft", "state-10", "state-9"];
        assert_eq!(unused(&disk(&engines, Some(with_checksum("state-9").as_bytes()))).unwrap(), "state-10");
        assert_eq!(unused(&disk(&engines, Some(b"state-"))).unwrap(), "state-11");
        // A partial state-11 would be taken for the state.
        assert_eq!(unused(&disk(&engines, Some(with_checksum("state-11").as_bytes()))).unwrap(), "state-12");
        assert_eq!(unused(&disk(&["raft"], Some(b"?"))).unwrap(), "state-2");
    }

    #[test]
    fn a_partial_state_left_by_a_crash_is_overwritten() {
        let disk = disk(&["state-3"], Some(b"junk"));
        for _ in 0..2 {
            assert_eq!(unused(&disk).unwrap(), "state-4");
            disk.open("state-4", Purpose::State).unwrap();
        }
    }

    #[test]
    fn a_missing_engine_is_an_error() {
        let refused = |engines: &[&str], current: Option<&str>| {
            let with_checksum = current.map(with_checksum);
            read(&disk(engines, with_checksum.as_deref().map(str::as_bytes))).unwrap_err().to_string()
        };
        assert!(refused(&["state-2"], Some("state-3")).contains("names state-3, which is not there"));
        assert!(refused(&["state-2"], None).contains("is missing, though there is state-2"));
    }
}
