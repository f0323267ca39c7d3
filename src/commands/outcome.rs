//! `longshore outcome`: what became of a request whose reply was lost.

use super::Remote;
use crate::args::outcome::Outcome;
use crate::client::{Call, path, query};
use crate::output::{self, Format, cell};
use longshore_wire::json::ExactJson;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::HashMap;

pub(crate) async fn outcome(remote: &Remote, args: &Outcome) -> anyhow::Result<()> {
    let route = path("/v1/nodes/{}/requests/{}", &[&args.node, &args.id]) + &query(&[("boot", args.boot.as_deref())]);
    let body = remote.client.open(Call::get(route)).await?.bytes().await?;
    if remote.format == Format::Json {
        return output::json(&ExactJson::parse(&body)?);
    }
    let fields: HashMap<String, &RawValue> = serde_json::from_slice(&body)?;
    if let Some(reply) = fields.get("reply").or(fields.get("reply_base64")) {
        return output::json(&ExactJson::parse(reply.get().as_bytes())?);
    }
    let answer: Value = serde_json::from_slice(&body)?;
    let outcome = cell(&answer["outcome"]).replace('_', " ");
    let detail = match (outcome.as_str(), answer["error"]["detail"].as_str()) {
        (_, Some(detail)) => detail,
        ("running", None) => "the worker is still working on it",
        ("not done", None) => "it never reached the worker, and is refused if it still arrives",
        _ => "the worker has no record of it; it may have restarted or evicted the result",
    };
    output::line(&output::plain(&format!("{outcome}: {detail}")))
}
