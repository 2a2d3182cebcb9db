//! `/statusz` and `/flagz`, which the API server and the kubelet serve: as text for people, or as objects of `config.k8s.io`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};

const GROUP: &str = "config.k8s.io";
const CURRENT_VERSION: &str = "v1beta1";
const DEPRECATED_VERSION: &str = "v1alpha1";

/// One of the two pages, with what it shows.
#[derive(Clone, Copy, Debug)]
pub enum Page<'a> {
    /// `/statusz`.
    Status {
        /// The `gitVersion`, such as `v1.37.0+tricorn0.1.0`.
        version: &'a str,
        /// The component's endpoints for debugging.
        paths: &'a [&'a str],
    },
    /// `/flagz`: each flag's value by its name. The caller has removed secrets.
    Flags(&'a BTreeMap<String, String>),
}

/// A page in the form that the client asked for.
#[derive(Debug, PartialEq)]
pub enum Rendered {
    /// `text/plain`.
    Text(String),
    /// An object, which the caller encodes.
    Object {
        /// One of the offered media types.
        media: &'static str,
        /// The Statusz or Flagz.
        object: Value,
        /// The warning for a deprecated version.
        warning: Option<String>,
    },
}

impl Page<'_> {
    /// Renders the page for an `Accept` header, as text or in one of the `offered` media types. Returns `None` if none is acceptable.
    pub fn render(self, component: &str, accept: &str, offered: &[&'static str]) -> Option<Rendered> {
        let now = Timestamp::now();
        let started = crate::process::start_time().and_then(|seconds| Timestamp::from_second(seconds as i64).ok()).unwrap_or(now);
        self.render_at(component, accept, offered, started, (now.as_second() - started.as_second()).max(0))
    }

    fn render_at(self, component: &str, accept: &str, offered: &[&'static str], started: Timestamp, uptime: i64) -> Option<Rendered> {
        let (kind, mut object, lines) = match self {
            Self::Flags(flags) => {
                ("Flagz", json!({"flags": flags}), flags.iter().map(|(name, value)| format!("{name}={value}\n")).collect())
            }
            Self::Status { version, paths } => {
                let binary = version.trim_start_matches('v');
                let emulation = binary.split('.').take(2).collect::<Vec<_>>().join(".");
                let lines = format!(
                    "\nStarted: {}\nUp: {} hr {:02} min {:02} sec\nBinary version: {binary}\nEmulation version: {emulation}\nPaths: {}\n",
                    started.strftime("%a %b %e %H:%M:%S UTC %Y"),
                    uptime / 3600,
                    uptime / 60 % 60,
                    uptime % 60,
                    paths.join(" ")
                );
                let object = json!({
                    "startTime": started.to_string(),
                    "uptimeSeconds": uptime,
                    "goVersion": "",
                    "binaryVersion": binary,
                    "emulationVersion": emulation,
                    "paths": paths,
                });
                ("Statusz", object, lines)
            }
        };
        let name = kind.to_lowercase();
        let Form::Object { media, version } = negotiate(accept, kind, offered)? else {
            // Clients look for the start of this notice.
            let notice = "Warning: This endpoint is not meant to be machine parseable. Its format may change.";
            return Some(Rendered::Text(format!("\n{component} {name}\n{notice}\n{lines}")));
        };
        object["kind"] = kind.into();
        object["apiVersion"] = format!("{GROUP}/{version}").into();
        object["metadata"] = json!({"name": component});
        let warning = (version == DEPRECATED_VERSION)
            .then(|| format!("This version of the {name} endpoint is deprecated. Please use a newer version."));
        Some(Rendered::Object { media, object, warning })
    }
}

enum Form {
    Text,
    Object { media: &'static str, version: &'static str },
}

/// Chooses the form with the highest quality, and of those the first. An object must be asked for by group, version and kind.
fn negotiate(accept: &str, kind: &str, offered: &[&'static str]) -> Option<Form> {
    if accept.trim().is_empty() {
        return Some(Form::Text);
    }
    let acceptable = accept.split(',').filter_map(|clause| {
        let media = clause.split(';').next()?.trim();
        let parameter =
            |name| clause.split(';').filter_map(|part| part.trim().split_once('=')).find_map(|(key, value)| (key == name).then_some(value));
        let form = match [parameter("g"), parameter("v"), parameter("as")] {
            [None, None, None] if matches!(media, "text/plain" | "text/*" | "*/*") => Form::Text,
            [Some(GROUP), Some(version), Some(asked)] if asked == kind => Form::Object {
                media: offered.iter().find(|offered| media == **offered || matches!(media, "application/*" | "*/*"))?,
                version: [CURRENT_VERSION, DEPRECATED_VERSION].into_iter().find(|known| *known == version)?,
            },
            _ => return None,
        };
        Some((parameter("q").and_then(|quality| quality.parse().ok()).unwrap_or(1.0_f32), form))
    });
    acceptable.min_by(|(one, _), (other, _)| other.total_cmp(one)).map(|(_, form)| form)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn status(accept: &str) -> Option<Rendered> {
        let page = Page::Status { version: "v1.37.0+tricorn1", paths: &["/livez", "/metrics"] };
        page.render_at("kubelet", accept, &["application/json", "application/yaml"], Timestamp::from_second(86_400).unwrap(), 3725)
    }

    #[test]
    fn the_status_has_the_times_versions_and_paths() {
        let Some(Rendered::Text(text)) = status("") else { panic!("not text") };
        let lines = "Started: Fri Jan  2 00:00:00 UTC 1970\nUp: 1 hr 02 min 05 sec\nBinary version: 1.37.0+tricorn1\n\
                     Emulation version: 1.37\nPaths: /livez /metrics\n";
        assert!(text.starts_with("\nkubelet statusz\nWarning: ") && text.ends_with(lines), "{text}");
        let Some(Rendered::Object { object, .. }) = status("*/*;g=config.k8s.io;v=v1beta1;as=Statusz") else { panic!("not an object") };
        assert_eq!((&object["startTime"], &object["uptimeSeconds"]), (&json!("1970-01-02T00:00:00Z"), &json!(3725)));
    }

    #[test]
    fn the_accept_header_chooses_the_form() {
        for (accept, expected) in [
            ("application/json, */*", "text"),
            ("application/json", "none"),
            ("application/json;g=config.k8s.io;v=v1;as=Statusz", "none"),
            ("application/json;g=config.k8s.io;v=v1beta1;as=Flagz", "none"),
            ("application/cbor;g=config.k8s.io;v=v1beta1;as=Statusz", "none"),
            ("application/json;g=config.k8s.io;v=v1;as=Statusz,text/plain", "text"),
            ("text/plain;q=0.5, application/yaml; g=config.k8s.io; v=v1beta1; as=Statusz", "application/yaml"),
            ("application/json;g=config.k8s.io;v=v1alpha1;as=Statusz,text/plain", "deprecated"),
        ] {
            let found = match status(accept) {
                None => "none",
                Some(Rendered::Text(_)) => "text",
                Some(Rendered::Object { warning: Some(_), .. }) => "deprecated",
                Some(Rendered::Object { media, .. }) => media,
            };
            assert_eq!(found, expected, "{accept}");
        }
    }
}
