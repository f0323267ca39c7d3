//! Recognizes the messages of released control nodes that send no typed reason. Never reword the text in this module.

use longshore_api::instances::{Instance, PendingReason};
use longshore_api::{Code, Error};

/// Whether the instance has pending work for which no worker is eligible. Releases before 0.5 send no `reason_code`.
pub(crate) fn has_no_eligible_worker(instance: &Instance) -> bool {
    match instance.reason_code {
        Some(code) => matches!(
            code,
            PendingReason::NoWorker
                | PendingReason::InsufficientResources
                | PendingReason::MissingLabel
                | PendingReason::NotConnected
        ),
        None => instance.reason.as_deref().is_some_and(longshore_wire::legacy::is_no_worker_reason),
    }
}

/// Whether an older control node rejected a request field that it does not know.
pub(crate) fn is_unknown_field(error: &Error) -> bool {
    error.code() == Code::Invalid && error.message().contains("unknown field")
}

/// Whether an older control node does not know the route.
pub(crate) fn is_unknown_route(error: &Error) -> bool {
    error.code() == Code::NotFound && error.message() == "there is no such path in the API"
}

/// Whether a 0.1.0 control node rejected the manifest of an archive.
pub(crate) fn is_manifest_rejected(error: &Error) -> bool {
    error.message().contains("app.json")
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::Problem;

    fn invalid(detail: &str) -> Error {
        Problem { code: Code::Invalid, detail: detail.to_owned(), ..Problem::default() }.into()
    }

    #[test]
    fn reason_text_is_used_only_without_a_reason_code() {
        let check = |reason_code, reason: &str| {
            has_no_eligible_worker(&Instance { reason_code, reason: Some(reason.to_owned()), ..Instance::default() })
        };
        assert!(check(Some(PendingReason::NoWorker), "any text"));
        assert!(!check(Some(PendingReason::Placing), "no worker yet"));
        assert!(check(None, "no worker fits: 1 without the runtime 'docker'"));
        assert!(!check(None, "workers are being chosen"));
    }

    #[test]
    fn rejections_of_release_0_1_are_recognized() {
        let unknown_field = invalid("the body: unknown field `keep_mode`, expected one of `to`, `name`");
        let manifest = invalid("app.json: format 2 is unknown");
        assert!(is_unknown_field(&unknown_field) && !is_unknown_field(&manifest));
        assert!(is_manifest_rejected(&manifest) && !is_manifest_rejected(&unknown_field));
    }
}
