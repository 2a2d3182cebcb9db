//! Reading and reloading the files of `--authentication-config`, `--authorization-config` and `--admission-control-config-file`.

use super::metrics::ReloadMetrics;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tricorn_meta::field::aggregate;
use tricorn_meta::{FieldError, FieldPath};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const API_VERSIONS: [&str; 3] = ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];

/// Parses a file of `kind`, in YAML or JSON. `T` has the fields besides `apiVersion` and `kind`.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, kind: &str) -> Result<T, String> {
    let document = serde_saphyr::from_str_with_options(text.trim_start_matches('\u{feff}'), yaml_options());
    let mut document: Value = document.map_err(|error| format!("invalid YAML: {error}"))?;
    let mut take = |field| document.as_object_mut().and_then(|fields| fields.remove(field)).unwrap_or_default();
    let (version, found) = (take("apiVersion"), take("kind"));
    if found != kind || !API_VERSIONS.iter().any(|known| version == *known) {
        return Err(format!("expected apiVersion {} and kind {kind}", API_VERSIONS[0]));
    }
    decode(document)
}

/// The documents of a YAML or JSON file that are not empty.
pub(crate) fn documents(text: &str) -> Result<Vec<Value>, String> {
    let documents = serde_saphyr::iter_from_str_with_options(text.trim_start_matches('\u{feff}'), yaml_options());
    documents
        .filter(|document| !matches!(document, Ok(Value::Null)))
        .collect::<Result<_, _>>()
        .map_err(|error| format!("invalid YAML: {error}"))
}

fn yaml_options() -> serde_saphyr::Options {
    serde_saphyr::options! { with_snippet: false, budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false } }
}

/// Decodes as Go does, for which a null field is an absent one. An error names the field.
pub(super) fn decode<T: DeserializeOwned>(mut document: Value) -> Result<T, String> {
    tricorn_meta::json::drop_nulls(&mut document);
    serde_path_to_error::deserialize(document).map_err(|error| error.to_string())
}

/// Returns `value` if validation found no errors.
pub(crate) fn valid<T>(value: T, errors: &[FieldError]) -> Result<T, String> {
    if errors.is_empty() { Ok(value) } else { Err(aggregate(errors)) }
}

/// The values that one field has had in the items of a list.
#[derive(Default)]
pub(super) struct Distinct<'a>(HashSet<&'a str>);

impl<'a> Distinct<'a> {
    /// Reports a value that was seen before, unless it is empty.
    pub(super) fn check(&mut self, value: &'a str, path: &FieldPath, errors: &mut Vec<FieldError>) {
        if !value.is_empty() && !self.0.insert(value) {
            errors.push(FieldError::duplicate(path, value));
        }
    }
}

/// The text of a file, or why it cannot be read.
type Contents = Result<String, String>;

/// A configuration file that is applied again when it changes.
pub(crate) struct ConfigFile {
    path: PathBuf,
    reader: fn(&Path) -> Contents,
    /// The contents that were last applied or refused, and those of the last poll.
    seen: Mutex<(Contents, Contents)>,
    pub metrics: ReloadMetrics,
}

impl ConfigFile {
    /// Returns the file and its text.
    pub(super) async fn open(path: &Path) -> Result<(Self, String), String> {
        Self::open_with(path, |path| std::fs::read_to_string(path).map_err(|error| error.to_string())).await
    }

    /// Like [`Self::open`], for a configuration whose text `reader` puts together.
    pub(crate) async fn open_with(path: &Path, reader: fn(&Path) -> Contents) -> Result<(Self, String), String> {
        let text = read(path, reader).await?;
        let seen = Mutex::new((Ok(text.clone()), Ok(text.clone())));
        Ok((Self { path: path.to_owned(), reader, seen, metrics: ReloadMetrics::new(&text) }, text))
    }

    /// Calls `apply` with each new text, for ever. If that fails, the configuration must stay as it was.
    pub(crate) async fn follow<F: Future<Output = Result<(), String>>>(&self, apply: impl Fn(String) -> F) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(contents) = self.poll().await else { continue };
            let applied = match contents {
                Ok(text) => apply(text.clone()).await.map(|()| text),
                unreadable => unreadable,
            };
            self.metrics.record(applied.as_deref().ok());
            match applied {
                Ok(_) => tracing::info!(path = %self.path.display(), "reloaded the configuration"),
                Err(error) => {
                    tracing::error!(path = %self.path.display(), %error, "failed to reload the configuration; keeping the old one")
                }
            }
        }
    }

    /// Returns new contents once two polls in a row have found them. A half-written file can be valid and lack its last rules.
    async fn poll(&self) -> Option<Contents> {
        let contents = read(&self.path, self.reader).await;
        let (handled, polled) = &mut *self.seen.lock();
        let is_stable = std::mem::replace(polled, contents.clone()) == contents;
        (is_stable && std::mem::replace(handled, contents.clone()) != contents).then_some(contents)
    }
}

async fn read(path: &Path, reader: fn(&Path) -> Contents) -> Contents {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || reader(&path)).await.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Sample {
        items: Vec<Sample>,
        text: String,
    }

    const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: Sample\n";

    #[test]
    fn files_are_read_as_editors_save_them() {
        let clean = format!("{HEAD}items:\ntext: |\n  a\n  b\n");
        let json = r#"{"apiVersion": "apiserver.config.k8s.io/v1beta1",	"kind": "Sample", "text": "a\nb\n"}"#.to_owned();
        for text in [format!("\u{feff}{clean}"), format!("\u{feff}# ours\n---\n{clean}").replace('\n', "\r\n"), json, clean] {
            assert_eq!(parse(&text, "Sample"), Ok(Sample { items: Vec::new(), text: "a\nb\n".to_owned() }), "{text:?}");
        }
    }

    #[test]
    fn mistakes_are_refused_and_located() {
        for (text, expected) in [
            (String::new(), "expected apiVersion apiserver.config.k8s.io/v1 and kind Sample"),
            (HEAD.replace("Sample", "Other"), "and kind Sample"),
            (format!("{HEAD}items:\n- txet: a\n"), "items[0].txet: unknown field `txet`"),
            (format!("{HEAD}items:\n- text: [a]\n"), "items[0].text: invalid type"),
            (format!("{HEAD}text: a\ntext: b\n"), "line 4"),
            (format!("{HEAD}---\n{HEAD}"), "invalid YAML"),
        ] {
            let error = parse::<Sample>(&text, "Sample").unwrap_err();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[tokio::test]
    async fn a_change_is_reported_once_and_only_when_the_file_has_settled() {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let (file, _) = ConfigFile::open(temporary.path()).await.unwrap();
        for (text, expected) in [("", None), ("half", None), ("whole", None), ("whole", Some("whole")), ("whole", None)] {
            std::fs::write(temporary.path(), text).unwrap();
            assert_eq!(file.poll().await, expected.map(|text| Ok(text.to_owned())));
        }
        drop(temporary);
        assert!(matches!((file.poll().await, file.poll().await), (None, Some(Err(_)))));
    }
}
