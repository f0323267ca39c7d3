//! `longshore dashboard`: a link that signs a browser in.

use super::Remote;
use crate::error::{Exit, Failed};
use crate::output;
use longshore_api::Code;
use longshore_api::dashboard::{CREATE_LINK, NewLink};

pub(crate) async fn dashboard(remote: &Remote, request: &NewLink) -> anyhow::Result<()> {
    let mut link = match remote.api.call(CREATE_LINK, []).body(request).await {
        Err(error) if error.code() == Code::NotFound => {
            return Err(Failed::new(Exit::Failed, "this control node has no dashboard; upgrade it to 0.3").into());
        }
        link => link?,
    };
    // The node does not know the proxy or tunnel through which it was reached.
    let address = remote.api.address();
    if address.starts_with("http") {
        link.url = Some(link.at(&address));
    }
    let Some(url) = &link.url else {
        return Err(Failed::new(Exit::Failed, "this control node has no TCP address; set api.listen").into());
    };
    remote.print(&link, |_| {
        output::say(&format!("This link works once, until {}:", output::time(link.expires)));
        output::line(url)
    })
}
