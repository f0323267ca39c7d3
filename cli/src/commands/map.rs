//! `longshore map`: sends one request for each file or line to the workers that have free slots.

mod files;
mod lines;
mod tally;

use crate::args::map::Map as Args;
use crate::common::Remote;
use crate::common::map::{Map, duration_text};
use longshore_api::requests::MapQuery;
use std::time::Duration;
use tally::Tally;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn map(remote: &Remote, args: &Args) -> anyhow::Result<()> {
    let files = args.out.as_deref().map(|dir| files::Files::list(&args.files, dir)).transpose()?;
    let query = MapQuery {
        request: args.request.clone(),
        selector: args.selector.clone(),
        timeout: remote.explicit_timeout.map(duration_text),
        ..MapQuery::default()
    };
    // Each running job has an open input and output.
    crate::descriptors::raise_soft_limit();
    // `--timeout` limits a job, and not the wait for a control node.
    let remote = &Remote { api: remote.api.clone().with_timeout(CONNECT_TIMEOUT), ..remote.clone() };
    let mut map = Map::open(remote, query, args.retries).await?;
    let mut tally = Tally::new(remote.format, &args.request, files.as_ref().map(files::Files::job_count));
    let result = match &files {
        Some(files) => files.run(&mut map, &mut tally).await,
        None => lines::run(&mut map, &mut tally).await,
    };
    tally.finish(result, files.as_ref().map(files::Files::skipped_count))
}
