//! The tests that every resource goes through. Upstream's suite has a separate test for each kind.

mod actions;
mod collections;
mod creation;
mod deletion;
mod encodings;
mod mutated;
mod openapi;
mod patches;
mod scale;
mod status;
mod updates;
mod verbs;
mod watches;

use serde_json::Value;

use crate::conformance::api::{Api, Response};
use crate::conformance::case::Case;
use crate::conformance::discovery::Kind;
use crate::conformance::samples::Sample;

/// The resource under test.
pub struct ResourceTest<'a> {
    pub api: &'a Api,
    pub case: &'a Case,
    pub kind: &'a Kind,
    pub sample: &'a Sample,
    /// A separate namespace, so that resources which share storage do not interfere.
    pub namespace: String,
}

impl ResourceTest<'_> {
    /// The path of all its objects, in its namespace.
    fn all(&self) -> String {
        self.kind.collection(&self.namespace)
    }

    /// The object of this number, before it is created.
    fn object(&self, number: usize) -> Value {
        self.sample.object(self.kind, &self.namespace, number)
    }

    fn name(&self, number: usize) -> String {
        self.object(number)["metadata"]["name"].as_str().unwrap_or_default().to_owned()
    }

    /// The path of the object of this number.
    fn one(&self, number: usize) -> String {
        format!("{}/{}", self.all(), self.name(number))
    }

    /// Creates the object of this number.
    async fn create(&self, number: usize) -> Response {
        let response = self.api.post(&self.all(), &self.object(number)).await;
        self.case.code(&format!("object {number} is created"), &response, 201);
        response
    }

    /// Deletes the object of this number and waits until it is gone.
    async fn remove(&self, number: usize) {
        self.api.delete(&self.one(number)).await;
        self.gone(number).await;
    }

    async fn gone(&self, number: usize) {
        let path = self.one(number);
        self.case
            .eventually(&format!("object {number} is gone"), async || match self.api.get(&path).await {
                response if response.code == 404 => Ok(()),
                response => Err(response.body),
            })
            .await;
    }

    /// Whether the resource has all the standard verbs.
    fn is_ordinary(&self) -> bool {
        ["create", "get", "list", "watch", "update", "patch", "delete"].iter().all(|verb| self.kind.has(verb))
    }
}

/// Runs all tests for one resource.
pub async fn run(test: &ResourceTest<'_>) {
    verbs::unlisted(test).await;
    openapi::published(test).await;
    if !test.is_ordinary() {
        return Box::pin(actions::run(test)).await;
    }
    let begin = test.api.get(&test.all()).await.version();
    Box::pin(creation::run(test)).await;
    if test.api.get(&test.one(1)).await.code != 200 {
        return test.case.fail("the object was not created, so the remaining tests are skipped");
    }
    Box::pin(collections::run(test)).await;
    Box::pin(encodings::run(test)).await;
    Box::pin(patches::run(test)).await;
    Box::pin(updates::run(test)).await;
    Box::pin(status::run(test)).await;
    Box::pin(scale::run(test)).await;
    Box::pin(mutated::run(test)).await;
    Box::pin(deletion::run(test)).await;
    Box::pin(watches::run(test, &begin)).await;
}
