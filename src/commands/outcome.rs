//! `longshore outcome`: what became of a request whose reply was lost.

use super::Remote;
use crate::args::outcome::Outcome;
use crate::client::{Call, path, query};
use crate::output::{self, cell};

pub(crate) async fn outcome(remote: &Remote, args: &Outcome) -> anyhow::Result<()> {
    let route = path("/v1/nodes/{}/requests/{}", &[&args.node, &args.id]) + &query(&[("boot", args.boot.as_deref())]);
    let answer = remote.client.json(Call::get(route)).await?;
    remote.print(&answer, |answer| {
        let outcome = cell(&answer["outcome"]).replace('_', " ");
        let detail = match (outcome.as_str(), answer["error"]["detail"].as_str()) {
            (_, Some(detail)) => detail,
            ("done", None) => return output::json(answer.get("reply").unwrap_or(&answer["reply_base64"])),
            ("running", None) => "the worker is still working on it",
            ("not done", None) => "it never reached the worker, and is refused if it still arrives",
            _ => "the worker has no record of it; it may have restarted or evicted the result",
        };
        output::line(&output::plain(&format!("{outcome}: {detail}")))
    })
}
