//! Server-side apply conflicts and their error messages.

use std::collections::BTreeMap;

use tricorn_meta::{Status, StatusCause};

use crate::fieldpath::{FieldSet, display};
use crate::managed_fields::Entry;

/// Errors stop being reported after this many bytes. There can be very many paths, each as long as the object.
pub(crate) const MAX_REPORT_BYTES: usize = 1 << 20;

/// A field that the apply would change and that another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The owning manager as messages show it: `"kubectl" using apps/v1`.
    pub owner: String,
    /// The field: `.spec.replicas`.
    pub path: String,
}

/// The conflicts of one apply. Never empty, and truncated if there are very many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflicts(pub Vec<Conflict>);

/// The conflicting fields of one other manager.
pub(crate) struct ManagerConflict<'a> {
    pub(crate) owner: &'a Entry,
    pub(crate) fields: FieldSet,
}

impl Conflicts {
    pub(crate) fn from_sets(conflicting: &[ManagerConflict<'_>]) -> Conflicts {
        let mut conflicts = Vec::new();
        let mut text = 0;
        for one in conflicting {
            let owner = describe(one.owner);
            for path_elements in one.fields.element_paths() {
                if text > MAX_REPORT_BYTES {
                    return Conflicts(conflicts);
                }
                let path: String = path_elements.iter().map(|s| display(s)).collect();
                text += owner.len() + path.len();
                conflicts.push(Conflict { owner: owner.clone(), path });
            }
        }
        Conflicts(conflicts)
    }

    /// The 409 that the client sees.
    pub fn to_status(&self) -> Status {
        let causes = self
            .0
            .iter()
            .map(|c| StatusCause {
                reason: "FieldManagerConflict".into(),
                message: format!("conflict with {}", c.owner),
                field: c.path.clone(),
            })
            .collect();
        Status::apply_conflict(self.message(), causes)
    }

    fn message(&self) -> String {
        if let [only] = self.0.as_slice() {
            return format!("Apply failed with 1 conflict: conflict with {}: {}", only.owner, only.path);
        }
        let mut by_owner: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for conflict in &self.0 {
            by_owner.entry(&conflict.owner).or_default().push(&conflict.path);
        }
        let mut lines = Vec::new();
        for (owner, paths) in by_owner {
            lines.push(format!("conflicts with {owner}:"));
            lines.extend(paths.iter().map(|p| format!("- {p}")));
        }
        format!("Apply failed with {} conflicts: {}", self.0.len(), lines.join("\n"))
    }
}

fn describe(owner: &Entry) -> String {
    let mut text = format!("{:?}", owner.manager);
    if !owner.subresource.is_empty() {
        text.push_str(&format!(" with subresource {:?}", owner.subresource));
    }
    if !owner.applied {
        text.push_str(&format!(" using {}", owner.api_version));
    }
    text
}
