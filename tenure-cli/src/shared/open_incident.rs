//! Tells the operator about a forgotten job's page.

use tenure::Client;
use tenure::internals::job::has_open_incident;

use crate::shared::output::Output;

/// Call this after forgetting the job. We can't know whether a daemon is left to resolve its page.
pub(crate) async fn mention(client: &Client, name: &str, out: Output) {
    if has_open_incident(client, name).await.unwrap_or(false) {
        out.say(&format!(
            "the page with the key {name} is still open. A `tenure cron --on-change` of its application resolves it within \
             a few minutes. If there is none, resolve it yourself"
        ));
    }
}
