//! What identifies the two ends of the connection: the run's context, and the model's architecture.

use super::ModelProcess;
use crate::objective::RunContext;
use serde_json::{Value, json};
use std::borrow::Cow;

/// Adds the key `context` to the requests that may depend on it.
pub(super) fn with_context<'a>(request: &'a Value, context: &RunContext) -> Cow<'a, Value> {
    let mut request = Cow::Borrowed(request);
    if matches!(request["ask"].as_str(), Some("open" | "fit" | "evaluate")) {
        request.to_mut()["context"] = json!(context);
    }
    request
}

impl ModelProcess {
    /// Returns the open model's fingerprint of its layers, if it reports one.
    pub fn architecture(&self) -> Option<&str> {
        self.live.as_ref()?.model.as_ref()?.architecture.as_deref()
    }
}
