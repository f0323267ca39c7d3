//! `longshore dashboard`: prints a single-use sign-in link for the dashboard.

use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::dashboard::{CREATE_LINK, NewLink};

/// Runs `longshore dashboard`: creates a single-use sign-in link and prints it.
pub(crate) async fn dashboard(remote: &Remote, request: &NewLink) -> anyhow::Result<()> {
    let mut link = remote.api.call(CREATE_LINK, []).body(request).await?;
    // Use the client's address: the node cannot know about a proxy or tunnel in front of it.
    let address = remote.api.address();
    if address.starts_with("http") {
        link.url = Some(link.at(&address));
    }
    let Some(url) = &link.url else {
        return Err(CliError::new(Exit::Failed, "this control node has no TCP address; set api.listen").into());
    };
    remote.print(&link, |_| {
        output::message(&format!("This link works once, until {}:", output::format_timestamp(link.expires)));
        output::line(url)
    })
}
