//! `tricorn history`.

mod changes;
mod lines;

use std::time::SystemTime;

use anyhow::Result;
use serde_json::Value;
use tricorn_meta::Timestamp;
use tricorn_meta::time::age;

use super::table::columns;
use crate::admin::Cluster;
use crate::protocol::{HistoryWish, ObjectHistory, ObjectVersion};

/// What an object was before, who changed it and when, also when it was deleted.
///
/// The store keeps the past until it is compacted, for an hour unless the servers were told otherwise. It is for administrators only: whoever
/// has their kubeconfig sees what was in Secrets, too.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn history deployment/web\n  tricorn history configmap/web -n shop --diff\n  tricorn history crowns.sea.example/mine -o json\n\nWHO is the field manager that changed something. Objects do not say who deletes them, or who only takes fields away."
)]
pub struct Args {
    /// The object, KIND/NAME
    #[arg(value_parser = read_object)]
    object: (String, String),
    /// Its namespace
    #[arg(short, long, default_value = "default")]
    namespace: String,
    /// Show the lines that changed from one version to the next
    #[arg(long, conflicts_with = "output")]
    diff: bool,
    /// How many versions to show, the newest first
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..1000))]
    limit: u16,
    /// Print as JSON, with the whole object of each version
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    cluster: Cluster,
}

/// `KIND/NAME` as kind and name.
fn read_object(text: &str) -> Result<(String, String), String> {
    match text.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => Ok((kind.to_owned(), name.to_owned())),
        _ => Err("want KIND/NAME, such as deployment/web".to_owned()),
    }
}

impl Args {
    /// Asks the cluster, and returns when it has answered.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.cluster.admin().await?;
        let (kind, name) = self.object;
        let limit = usize::from(self.limit);
        // What the oldest one has changed is told by the one before it.
        let asked = if self.output.is_some() { limit } else { limit + 1 };
        let wish = HistoryWish { kind, namespace: self.namespace, name, limit: asked };
        let past: ObjectHistory = admin.post("/history", &wish).await?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string(&past)?);
            return Ok(());
        }
        let now = Timestamp::from(SystemTime::now());
        let steps = steps(&past.versions);
        let shown = steps.get(..limit).unwrap_or(&steps);
        if self.diff {
            for step in shown {
                println!("{}", step.diff(now)?);
            }
        } else {
            print!("{}", table(shown, now));
        }
        if shown.len() < steps.len() {
            eprintln!("there are older versions: --limit shows more");
        } else if past.more {
            eprintln!("there are older versions, for which an answer has no room or the server no key");
        } else if let Some(since) = &past.since {
            eprintln!("nothing is kept from before {since}");
        }
        Ok(())
    }
}

static NOTHING: Value = Value::Null;

/// A version, and the one that it took the place of, if that is known.
struct Step<'a> {
    version: &'a ObjectVersion,
    older: Option<&'a ObjectVersion>,
}

fn steps(versions: &[ObjectVersion]) -> Vec<Step<'_>> {
    versions.iter().enumerate().map(|(at, version)| Step { version, older: versions.get(at + 1) }).collect()
}

fn table(steps: &[Step<'_>], now: Timestamp) -> String {
    let mut rows = vec![["REVISION", "AGE", "EVENT", "WHO", "WHAT"].map(str::to_owned)];
    rows.extend(steps.iter().map(|step| step.row(now)));
    columns(&rows)
}

impl Step<'_> {
    /// The object before; null for nothing, none where that is not known.
    fn before(&self) -> Option<&Value> {
        if self.version.created { Some(&NOTHING) } else { self.older?.object.as_ref() }
    }

    fn row(&self, now: Timestamp) -> [String; 5] {
        let version = self.version;
        let (event, who, what) = match (&version.object, self.before()) {
            (None, _) => ("deleted", None, String::new()),
            (Some(object), Some(before)) if !version.created => {
                let fields = changes::between(before, object);
                ("changed", changes::writer(before, object, &fields), changes::summary(&fields))
            }
            // All of it is new, or nobody knows what was there before.
            (Some(object), _) => {
                let event = if version.created { "created" } else { "changed" };
                (event, changes::writer(&NOTHING, object, &[]), String::new())
            }
        };
        let age = age(version.time.as_deref().unwrap_or_default(), now);
        [version.revision.to_string(), age, event.to_owned(), who.unwrap_or_else(|| "-".to_owned()), what]
    }

    /// A line about it, and the lines that differ.
    fn diff(&self, now: Timestamp) -> Result<String> {
        let title = format!("revision {}", self.row(now).join("  "));
        let title = title.trim_end();
        let Some(before) = self.before() else { return Ok(format!("{title}\nwhat it was before is not known\n")) };
        let hunks = lines::unified(&yaml(before)?, &yaml(self.version.object.as_ref().unwrap_or(&NOTHING))?);
        let name = |version: Option<&ObjectVersion>| match version {
            Some(ObjectVersion { revision, object: Some(_), .. }) => format!("revision {revision}"),
            _ => "/dev/null".to_owned(),
        };
        let older = self.older.filter(|_| !self.version.created);
        Ok(format!("{title}\n--- {}\n+++ {}\n{hunks}", name(older), name(Some(self.version))))
    }
}

/// An object as people read it, without what changes with every write; nothing for null.
fn yaml(object: &Value) -> Result<String> {
    if object.is_null() { Ok(String::new()) } else { Ok(serde_yaml_ng::to_string(&changes::plain(object))?) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    /// A ConfigMap of this colour, last changed by `manager` at this minute.
    fn painted(revision: i64, colour: &str, manager: &str, minute: u32) -> ObjectVersion {
        let time = format!("2026-05-01T10:{minute:02}:00Z");
        let entry = json!({"manager": manager, "operation": "Update", "time": time});
        let metadata = json!({"name": "web", "generation": revision, "managedFields": [entry]});
        let object = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata, "data": {"colour": colour}});
        ObjectVersion { revision, time: Some(time), created: false, object: Some(object) }
    }

    /// Made, changed, deleted and made again. What is older is not known.
    fn life() -> Vec<ObjectVersion> {
        vec![
            ObjectVersion { created: true, ..painted(17, "green", "helm", 9) },
            ObjectVersion { revision: 15, time: None, created: false, object: None },
            painted(12, "blue", "kubectl-edit", 5),
            painted(7, "red", "kubectl-create", 0),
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
            assert_eq!(read_object(text), Ok((kind.to_owned(), name.to_owned())));
        }
        for text in ["", "web", "/web", "deploy/", "deploy/web/x"] {
            assert!(read_object(text).unwrap_err().contains("KIND/NAME"), "{text}");
        }
    }

    #[test]
    fn a_life_is_a_table() {
        let expected = "\
REVISION   AGE         EVENT     WHO                       WHAT
17         60s         created   helm (Update)
15         <unknown>   deleted   -
12         5m          changed   kubectl-edit (Update)     data.colour
7          10m         changed   kubectl-create (Update)
";
        assert_eq!(table(&steps(&life()), now()), expected);
    }

    #[test]
    fn what_has_changed_is_shown_line_by_line() {
        let life = life();
        let told: Vec<_> = steps(&life).iter().map(|step| step.diff(now()).unwrap()).collect();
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
            "revision 7  10m  changed  kubectl-create (Update)\nwhat it was before is not known\n".to_owned(),
        ];
        assert_eq!(told, expected);
    }
}
