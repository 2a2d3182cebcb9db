//! Small valid objects, one of each kind: `samples.yaml`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::conformance::discovery::Kind;

/// The test inputs for one resource.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sample {
    /// The object. `$I` stands for its number, from 1, and `$NAMESPACE` for its namespace.
    pub object: Value,
    /// A merge patch of the spec; `None` if the object is immutable.
    #[serde(default)]
    pub change: Option<Value>,
    /// A merge patch of the status.
    #[serde(default)]
    pub status: Option<Value>,
    /// Core objects that must exist in the namespace first, by plural.
    #[serde(default)]
    pub needs: BTreeMap<String, Value>,
}

/// All samples, by the ids of their kinds.
pub fn read() -> BTreeMap<String, Sample> {
    serde_saphyr::from_str(include_str!("samples.yaml")).expect("samples.yaml")
}

impl Sample {
    /// Whether any name is valid, so that `generateName` works.
    pub fn allows_any_name(&self) -> bool {
        self.object["metadata"].get("name").is_none()
    }

    /// The object of this number.
    pub fn object(&self, kind: &Kind, namespace: &str, number: usize) -> Value {
        let text = self.object.to_string().replace("$I", &number.to_string()).replace("$NAMESPACE", namespace);
        let mut object: Value = serde_json::from_str(&text).unwrap();
        object["apiVersion"] = json!(kind.api_version());
        object["kind"] = json!(kind.kind);
        if object["metadata"].get("name").is_none() {
            object["metadata"]["name"] = json!(format!("walk-{number}"));
        }
        object["metadata"]["labels"]["walk"] = json!("conformance");
        object["metadata"]["labels"]["number"] = json!(number.to_string());
        object
    }
}
