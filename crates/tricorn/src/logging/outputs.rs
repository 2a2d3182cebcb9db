//! Writes log lines to several files or standard streams.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use tricorn_apiserver::{RotatedFile, Rotation};

/// Several destinations, each of which gets every line.
pub struct Outputs(Vec<Output>);

enum Output {
    Plain(File),
    Rotated(Mutex<RotatedFile>),
}

impl Outputs {
    /// Opens the outputs of etcd's `--log-outputs`. Files are opened for appending, so that logrotate can truncate them.
    pub fn open(names: &[String], rotation: Option<Rotation>) -> Result<Self> {
        let open = |name: &String| match (name.as_str(), rotation) {
            // systemd sends a unit's standard error to the journal.
            ("default" | "stderr" | "systemd/journal", _) => io::stderr().as_fd().try_clone_to_owned().map(File::from).map(Output::Plain),
            ("stdout", _) => io::stdout().as_fd().try_clone_to_owned().map(File::from).map(Output::Plain),
            (path, None) => File::options().create(true).append(true).open(path).map(Output::Plain),
            (path, Some(rotation)) => RotatedFile::open(path.into(), rotation).map(Mutex::new).map(Output::Rotated),
        };
        let opened: Result<_> = names.iter().map(|name| open(name).with_context(|| format!("log to {name}"))).collect();
        opened.map(Self)
    }
}

impl Write for &Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut outcome = Ok(line.len());
        for output in &self.0 {
            let written = match output {
                Output::Plain(file) => (&*file).write_all(line),
                Output::Rotated(file) => file.lock().unwrap_or_else(PoisonError::into_inner).append(line),
            };
            // A full disk must not keep the line from the other outputs.
            if let Err(error) = written {
                outcome = Err(error);
            }
        }
        outcome
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_appended_to_all_files() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a", "b"].map(|name| dir.path().join(name).display().to_string());
        for line in ["1\n", "2\n"] {
            let outputs = Outputs::open(&names, None).unwrap();
            (&outputs).write_all(line.as_bytes()).unwrap();
        }
        for name in &names {
            assert_eq!(std::fs::read_to_string(name).unwrap(), "1\n2\n");
        }
        let nowhere = dir.path().join("none/c").display().to_string();
        assert!(Outputs::open(&[nowhere], None).err().unwrap().to_string().starts_with("log to "));
    }
}
