//! `fileKeyRef`: variables from a file that an earlier container wrote to an emptyDir. The pod controls the file and the path to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, FileKeySelector};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

use crate::pod::size_limit::SizeLimit;
use crate::volumes::MountedVolumes;

const MAX_FILE_BYTES: u64 = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];

/// Reads the values of a container's `fileKeyRef` variables, by their position in `env`.
pub async fn read_files(container: &Container, volumes: &MountedVolumes) -> Result<BTreeMap<usize, String>, String> {
    let (mut values, mut size_limit) = (BTreeMap::new(), SizeLimit::ENVIRONMENT);
    for (position, variable) in container.env.iter().flatten().enumerate() {
        let Some(selector) = variable.value_from.as_ref().and_then(|source| source.file_key_ref.clone()) else { continue };
        let name = &selector.volume_name;
        let volume = volumes.get(name).ok_or_else(|| format!("cannot find the volume {name:?} referenced by fileKeyRef"))?.path.clone();
        if let Some(value) = tokio::task::spawn_blocking(move || value(&volume, &selector)).await.map_err(|error| error.to_string())?? {
            size_limit.take(value.len())?;
            values.insert(position, value);
        }
    }
    Ok(values)
}

fn value(volume: &Path, selector: &FileKeySelector) -> Result<Option<String>, String> {
    let (key, is_optional) = (&selector.key, selector.optional == Some(true));
    let file = format!("file {:?} of volume {:?}", selector.path, selector.volume_name);
    let text = match read_within(volume, &selector.path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_optional => return Ok(None),
        read => read.map_err(|error| format!("failed to read the env {file}: {error}"))?,
    };
    // As upstream, an empty value counts as missing.
    match find(&text, key).map_err(|error| format!("couldn't parse the env {file}: {error}"))?.filter(|value| !value.is_empty()) {
        None if !is_optional => Err(format!("environment variable key {key:?} not found in {file}")),
        found => Ok(found),
    }
}

/// Reads a regular file. Links resolve as if the volume were the root directory.
fn read_within(volume: &Path, path: &str) -> io::Result<String> {
    // `O_PATH`, because merely opening a device or a pipe can block, or have effects on the host.
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let handle = File::from(openat2(File::open(volume)?, path, OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve))?);
    if !handle.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The first value of `key` in lines of the form `KEY='value'`. An error never quotes the text, which may be secret.
fn find(text: &str, key: &str) -> Result<Option<String>, String> {
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let invalid = |cause: &str| format!("line {number}: {cause}");
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once('=').ok_or_else(|| invalid("missing '='"))?;
        if name.is_empty() || name.ends_with(BLANKS) {
            return Err(invalid("a name must come right before '='"));
        }
        let mut value = String::new();
        // As in a shell, a blank after `=` makes the value empty.
        if !rest.starts_with(BLANKS) {
            let mut rest = rest.strip_prefix('\'').ok_or_else(|| invalid("the value must be enclosed in single quotes"))?;
            let (last, after) = loop {
                if let Some(parts) = rest.split_once('\'') {
                    break parts;
                }
                value.extend([rest, "\n"]);
                rest = lines.next().ok_or_else(|| invalid("unclosed single quote"))?.0;
            };
            if !matches!(after.trim_start_matches(BLANKS).chars().next(), None | Some('#')) {
                return Err(invalid("only a comment may follow the closing quote"));
            }
            value.push_str(last);
        }
        if name == key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn values_are_single_quoted_and_literal() {
        for (text, expected) in [
            ("# A='no'\n\n\t A='$(B) \\n#' # note\r\nA='second'", Ok(Some("$(B) \\n#"))),
            ("B='\nA=inside\n'\nA='one\n  two'\nnot read", Ok(Some("one\n  two"))),
            ("B= anything\nA= 'x'", Ok(Some(""))),
            ("B='x'", Ok(None)),
            ("\nA", Err("line 2: missing '='")),
            ("A ='x'", Err("line 1: a name must come right before '='")),
            ("A=\"x\"", Err("line 1: the value must be enclosed in single quotes")),
            ("A='x\ny", Err("line 1: unclosed single quote")),
            ("A='x'y", Err("line 1: only a comment may follow the closing quote")),
        ] {
            assert_eq!(find(text, "A"), expected.map(|value| value.map(str::to_owned)).map_err(str::to_owned), "{text}");
        }
    }

    #[test]
    fn only_a_small_regular_file_inside_the_volume_is_read() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(root.path().join("outside"), "A='host'").unwrap();
        std::fs::write(volume.join("env"), "A='pod'").unwrap();
        std::fs::write(volume.join("empty"), "A=''").unwrap();
        File::create(volume.join("huge")).unwrap().set_len(1 << 36).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        symlink("/env", volume.join("inside")).unwrap();
        symlink("../outside", volume.join("relative")).unwrap();
        symlink(root.path().join("outside"), volume.join("absolute")).unwrap();
        let read = |path: &str, optional| {
            value(&volume, &FileKeySelector { key: "A".into(), path: path.into(), optional: Some(optional), volume_name: "v".into() })
        };

        assert_eq!(read("inside", false), Ok(Some("pod".into())));
        assert_eq!([read("missing", true), read("empty", true)], [Ok(None), Ok(None)]);
        for (path, cause) in [
            ("relative", "No such file"),
            ("absolute", "No such file"),
            ("pipe", "not a regular file"),
            ("huge", "larger than 1 MiB"),
            ("empty", "key \"A\" not found"),
        ] {
            assert!(read(path, false).unwrap_err().contains(cause), "{path}");
        }
    }
}
