//! `tricorn history`.

mod fields;

use std::time::{Duration, SystemTime};

use anyhow::Result;
use serde_json::Value;
use similar::TextDiff;
use tricorn_cluster::protocol::{HistoryRequest, ObjectHistory, ObjectVersion};
use tricorn_meta::Timestamp;
use tricorn_meta::time::age;

use super::table::columns;
use crate::admin::KubeconfigArgs;

/// After this, a diff is still correct but may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Show the earlier versions of an object, who changed it and when
///
/// It also works for deleted objects. The store keeps history until it is compacted, for an hour by default. Only administrators may use
/// it, because it shows the earlier contents of Secrets too.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn history deployment/web\n  tricorn history configmap/web -n shop --diff\n  tricorn history widgets.example.com/mine -o json\n\nWHO is the field manager that made the change. It is not recorded for deletions, or for changes that only remove fields."
)]
pub struct Args {
    /// The object, as KIND/NAME
    #[arg(value_parser = parse_object)]
    object: (String, String),
    /// The object's namespace
    #[arg(short, long, default_value = "default")]
    namespace: String,
    /// Show the lines that changed from one version to the next
    #[arg(long, conflicts_with = "output")]
    diff: bool,
    /// Number of versions to show, newest first
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..1000))]
    limit: u16,
    /// Print as JSON, with the whole object of each version
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    cluster: KubeconfigArgs,
}

fn parse_object(text: &str) -> Result<(String, String), String> {
    match text.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => Ok((kind.to_owned(), name.to_owned())),
        _ => Err("expected KIND/NAME, such as deployment/web".to_owned()),
    }
}

impl Args {
    /// Fetches and prints the history.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.cluster.admin().await?;
        let (kind, name) = self.object;
        let limit = usize::from(self.limit);
        // One more version is needed to show what the oldest one changed.
        let requested = if self.output.is_some() { limit } else { limit + 1 };
        let request = HistoryRequest { kind, namespace: self.namespace, name, limit: requested };
        let history: ObjectHistory = admin.post("/history", &request).await?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string(&history)?);
            return Ok(());
        }
        let now = Timestamp::from(SystemTime::now());
        let all = changes_of(&history.versions);
        let shown = all.get(..limit).unwrap_or(&all);
        if self.diff {
            for change in shown {
                println!("{}", change.diff(now)?);
            }
        } else {
            print!("{}", table(shown, now));
        }
        if shown.len() < all.len() {
            eprintln!("there are older versions: --limit shows more");
        } else if history.more {
            eprintln!("there are older versions, but they exceed the response size limit or their encryption key is gone");
        } else if let Some(since) = &history.since {
            eprintln!("history before {since} was compacted");
        }
        Ok(())
    }
}

static ABSENT: Value = Value::Null;

/// A version and its predecessor, if that is known.
struct Change<'a> {
    version: &'a ObjectVersion,
    older: Option<&'a ObjectVersion>,
}

fn changes_of(versions: &[ObjectVersion]) -> Vec<Change<'_>> {
    versions.iter().enumerate().map(|(at, version)| Change { version, older: versions.get(at + 1) }).collect()
}

fn table(all: &[Change<'_>], now: Timestamp) -> String {
    let mut rows = vec![["REVISION", "AGE", "EVENT", "WHO", "WHAT"].map(str::to_owned)];
    rows.extend(all.iter().map(|change| change.row(now)));
    columns(&rows)
}

impl Change<'_> {
    /// The object before the change: null if it did not exist, `None` if that is unknown.
    fn before(&self) -> Option<&Value> {
        if self.version.created { Some(&ABSENT) } else { self.older?.object.as_ref() }
    }

    fn row(&self, now: Timestamp) -> [String; 5] {
        let version = self.version;
        let (event, who, what) = match (&version.object, self.before()) {
            (None, _) => ("deleted", None, String::new()),
            (Some(object), Some(before)) if !version.created => {
                let changed = fields::between(before, object);
                ("changed", fields::writer(before, object, &changed), fields::summary(&changed))
            }
            // The object is new, or its previous version is unknown.
            (Some(object), _) => {
                let event = if version.created { "created" } else { "changed" };
                (event, fields::writer(&ABSENT, object, &[]), String::new())
            }
        };
        let age = age(version.time.as_deref().unwrap_or_default(), now);
        [version.revision.to_string(), age, event.to_owned(), who.unwrap_or_else(|| "-".to_owned()), what]
    }

    /// A summary line, followed by a unified diff.
    fn diff(&self, now: Timestamp) -> Result<String> {
        let title = format!("revision {}", self.row(now).join("  "));
        let title = title.trim_end();
        let Some(before) = self.before() else { return Ok(format!("{title}\nthe previous version is not available\n")) };
        let hunks = unified_diff(&yaml(before)?, &yaml(self.version.object.as_ref().unwrap_or(&ABSENT))?);
        let name = |version: Option<&ObjectVersion>| match version {
            Some(ObjectVersion { revision, object: Some(_), .. }) => format!("revision {revision}"),
            _ => "/dev/null".to_owned(),
        };
        let older = self.older.filter(|_| !self.version.created);
        Ok(format!("{title}\n--- {}\n+++ {}\n{hunks}", name(older), name(Some(self.version))))
    }
}

/// The hunks of `diff -u`, without the file names.
fn unified_diff(old: &str, new: &str) -> String {
    TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new).unified_diff().to_string()
}

/// An object as YAML, without the metadata that changes on every write. Empty for null.
fn yaml(object: &Value) -> Result<String> {
    if object.is_null() { Ok(String::new()) } else { Ok(crate::yaml::to_string(&fields::normalized(object))?) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A ConfigMap with this colour, last changed by `manager` at this minute.
    fn config_map(revision: i64, colour: &str, manager: &str, minute: u32) -> ObjectVersion {
        let time = format!("2026-05-01T10:{minute:02}:00Z");
        let entry = json!({"manager": manager, "operation": "Update", "time": time});
        let metadata = json!({"name": "web", "generation": revision, "managedFields": [entry]});
        let object = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata, "data": {"colour": colour}});
        ObjectVersion { revision, time: Some(time), created: false, object: Some(object) }
    }

    /// Created, changed, deleted and created again. Older versions are unknown.
    fn versions() -> Vec<ObjectVersion> {
        vec![
            ObjectVersion { created: true, ..config_map(17, "green", "helm", 9) },
            ObjectVersion { revision: 15, time: None, created: false, object: None },
            config_map(12, "blue", "kubectl-edit", 5),
            config_map(7, "red", "kubectl-create", 0),
        ]
    }

    fn now() -> Timestamp {
        Timestamp::parse("2026-05-01T10:10:00Z").unwrap()
    }

    #[test]
    fn objects_are_named_by_kind_and_name() {
        for (text, kind, name) in
            [("deploy/web", "deploy", "web"), ("crowns.sea.example/a", "crowns.sea.example", "a"), ("role/system:x", "role", "system:x")]
        {
            assert_eq!(parse_object(text), Ok((kind.to_owned(), name.to_owned())));
        }
        for text in ["", "web", "/web", "deploy/", "deploy/web/x"] {
            assert!(parse_object(text).unwrap_err().contains("KIND/NAME"), "{text}");
        }
    }

    #[test]
    fn versions_are_shown_as_a_table() {
        let expected = "\
REVISION   AGE         EVENT     WHO                       WHAT
17         60s         created   helm (Update)
15         <unknown>   deleted   -
12         5m          changed   kubectl-edit (Update)     data.colour
7          10m         changed   kubectl-create (Update)
";
        assert_eq!(table(&changes_of(&versions()), now()), expected);
    }

    #[test]
    fn changes_are_shown_as_unified_diffs() {
        let versions = versions();
        let diffs: Vec<_> = changes_of(&versions).iter().map(|change| change.diff(now()).unwrap()).collect();
        let whole = |sign: char, colour: &str| {
            let text = format!("apiVersion: v1\ndata:\n  colour: {colour}\nkind: ConfigMap\nmetadata:\n  name: web\n");
            text.lines().map(|line| format!("{sign}{line}\n")).collect::<String>()
        };
        let changed = "\
revision 12  5m  changed  kubectl-edit (Update)  data.colour
--- revision 7
+++ revision 12
@@ -1,6 +1,6 @@
 apiVersion: v1
 data:
-  colour: red
+  colour: blue
 kind: ConfigMap
 metadata:
   name: web
";
        let expected = [
            format!("revision 17  60s  created  helm (Update)\n--- /dev/null\n+++ revision 17\n@@ -0,0 +1,6 @@\n{}", whole('+', "green")),
            format!("revision 15  <unknown>  deleted  -\n--- revision 12\n+++ /dev/null\n@@ -1,6 +0,0 @@\n{}", whole('-', "blue")),
            changed.to_owned(),
            "revision 7  10m  changed  kubectl-create (Update)\nthe previous version is not available\n".to_owned(),
        ];
        assert_eq!(diffs, expected);
    }
}
