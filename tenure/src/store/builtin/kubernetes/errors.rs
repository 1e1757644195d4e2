//! Turns the refusals of the API server into errors with advice.

use serde_json::Value;

use crate::base::error::{Error, ErrorKind};

/// The `verbs` for a request that needs no rights on Leases, but only a login.
pub(super) const NO_RIGHTS_NEEDED: &str = "";
/// How many characters of the server's message an error shows.
const MAX_SHOWN: usize = 500;

/// Turns a refusal of the API server into an error with advice. `code` is the HTTP status, and `status` is the JSON
/// body of the reply. `verbs` lists the rights on Leases that the request needed.
pub(super) fn explain(code: u16, status: &Value, namespace: &str, verbs: &str) -> Error {
    let message = status["message"].as_str().unwrap_or("no reason given");
    let shown_message: String = message.chars().filter(|character| !character.is_control()).take(MAX_SHOWN).collect();
    let advice_to_add_rule = format!(
        "Add this rule to the account's Role in the namespace {namespace}: \
         {{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [{verbs}]}}. If the Role has it, check its RoleBinding"
    );

    let is_from_policy =
        shown_message.starts_with("admission webhook") || shown_message.contains("ValidatingAdmissionPolicy '");
    let is_timeout_or_overload = matches!(code, 408 | 429);
    // In the advice, "it" is the API server.
    let (kind, advice) = match code {
        // An admission policy can refuse with any code that it likes, so this case comes first.
        400..500 if is_from_policy && !is_timeout_or_overload => (ErrorKind::Denied, "Let that policy admit Leases"),
        401 => (ErrorKind::Denied, "The token is missing, wrong or expired: give a valid one"),
        403 if shown_message.contains("exceeded quota") => (ErrorKind::Denied, "Raise the namespace's quota of Leases"),
        403 if shown_message.contains("status unknown for quota") => {
            (ErrorKind::Unavailable, "Wait until the quota is counted")
        }
        403 if shown_message.contains("being terminated") => (ErrorKind::Denied, "Use another namespace"),
        403 if verbs == NO_RIGHTS_NEEDED => (ErrorKind::Denied, "Log in, for example with token_file=FILE"),
        403 => (ErrorKind::Denied, advice_to_add_rule.as_str()),
        404 if status["details"]["kind"] == "namespaces" => {
            (ErrorKind::Invalid, "Create the namespace, or name another")
        }
        // A conflict only gets here if it has happened several times on the same version of the Lease.
        409 => (ErrorKind::Unavailable, "Nobody changes the Lease, so look for a caching proxy or a webhook"),
        // The token for the next page of a listing has expired.
        410 if status["kind"] == "Status" => {
            (ErrorKind::Unsupported, "Its etcd was compacted during the listing, so list again")
        }
        500.. if shown_message.contains("failed calling webhook") => {
            (ErrorKind::Unavailable, "Repair that admission webhook, or exclude Leases from its rules")
        }
        408 | 429 | 500.. => (ErrorKind::Unavailable, "Check that it and its etcd are up and not overloaded"),
        // A body of the kind `Status` shows that an API server has refused the request, and not some other server.
        400 | 413 | 422 if status["kind"] == "Status" => {
            (ErrorKind::Invalid, "Check the Lease, and the cluster's admission policies for Leases")
        }
        _ => (ErrorKind::Unsupported, "Check that the address is that of an API server, with https:// if it has TLS"),
    };

    let reason = shown_message.trim_end_matches([' ', ':', '.']);
    Error::new(kind, format!("the Kubernetes API server answered {code}: {reason}. {advice}"))
}

/// A request got no complete reply.
pub(super) fn unanswered(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let cause = cause.into();
    let message = format!("the Kubernetes API server did not answer: {cause}. Check that it is up and can be reached");
    Error::with_source(ErrorKind::Unavailable, message, cause)
}

/// The error of a write. Unless the server has clearly refused the write, it may have carried it out.
pub(super) fn with_unknown_outcome_unless_refused(error: Error) -> Error {
    match error.kind() {
        ErrorKind::Unavailable | ErrorKind::Unsupported | ErrorKind::Corrupt => with_unknown_outcome(error),
        _ => error,
    }
}

/// Gives an error the kind which says that a write may have been carried out. Each error of a request that follows such
/// a write needs this, because even a refusal says nothing about the write before it.
pub(super) fn with_unknown_outcome(error: Error) -> Error {
    Error::with_source(ErrorKind::NoReply, error.to_string(), error)
}
