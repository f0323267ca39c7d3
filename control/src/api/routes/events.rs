//! `/v1/events`: the membership event stream and the event history.

mod history;

use crate::api::middleware::site::Site;
use crate::api::{Api, Routes};
use crate::resources::membership::MembershipFeed;
use longshore_api::Events;
use longshore_api::events::{self, MembershipEvent, MembershipQuery};
use longshore_http::follow::{StreamBuilder, last_event_id};
use longshore_http::{Input, Problem, Reply};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(events::MEMBERSHIP, membership).add(events::HISTORY, history::history)
}

/// Streams changes of the cluster's membership as server-sent events.
async fn membership(api: Api, input: Input<0, MembershipQuery>) -> Result<Reply<Events<MembershipEvent>>, Problem> {
    let mut feed =
        MembershipFeed::new(&api.group, input.query.follow.unwrap_or(true), api.event_readers.try_acquire()?)
            .with_selector(input.extension::<Site>().selector());
    let (first, cursor) = feed.start(last_event_id(&input.parts.headers)?.or(input.query.after.as_deref())).await?;
    let follower = StreamBuilder::events(api.lifecycle.stop_token()).keep_alive(": alive\n\n");
    Ok(Reply::stream(follower.first(first).follow(feed, cursor)))
}
