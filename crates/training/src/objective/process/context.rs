//! What identifies the two ends of the connection: the run's context, and the model's process, architecture and data.

use super::{ModelProcess, responses::field};
use crate::objective::{ObjectiveError, RunContext};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use spec::pretrained::{PRETRAINED, protocol::RecordCounts};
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
    /// Returns the process id, if the model runs in a child process.
    pub fn child_id(&self) -> Option<u32> {
        Some(self.live.as_ref()?.child.as_ref()?.id())
    }

    /// Returns the open model's fingerprint of its layers, if it reports one.
    pub fn architecture(&self) -> Option<&str> {
        self.live.as_ref()?.model.as_ref()?.architecture.as_deref()
    }

    /// Returns the field `key` of the response, or `None` for another kind of model.
    pub(super) fn ask_pretrained<T: DeserializeOwned>(
        &mut self,
        request: &str,
        key: &str,
    ) -> Result<Option<T>, ObjectiveError> {
        if self.name == PRETRAINED {
            field(&self.request(&json!({ "ask": request }))?, key)
        } else {
            Ok(None)
        }
    }

    /// Returns the counts of the open model's training records. A private run has none.
    #[doc(hidden)]
    pub fn record_counts(&mut self) -> Option<RecordCounts> {
        self.ask_pretrained("record_counts", "counts").ok()?
    }
}
