//! Webhooks: the cluster posts its events to a URL. URLs often contain a secret, so no route returns them.

use crate::ReadQuery;

routes! {
    /// Lists the webhooks and their state.
    LIST: GET "/v1/webhooks", Read, (ReadQuery, ()) -> Json<Vec<Webhook>>;
    /// Adds a webhook. Its signing key is returned only in this response.
    ADD: POST "/v1/webhooks", Admin, ((), Json<NewWebhook>) -> Json<WebhookAdded>, status(201);
    /// Sends one test message from this control node.
    TEST: POST "/v1/webhooks/{webhook}/test", Admin, ((), ()) -> Json<WebhookTested>;
    /// Removes a webhook.
    REMOVE: DELETE "/v1/webhooks/{webhook}", Admin, ((), ()) -> Json<WebhookRemoved>;
}

requests! {
    /// A request to add a webhook. It receives only events that occur after it is added.
    pub struct NewWebhook {
        /// The name that identifies the webhook.
        pub name: String,
        /// The `http` or `https` URL to post events to.
        pub url: String,
        /// The event kinds to send, such as `node.lost`, or their prefixes, such as `node`; all by default.
        /// With the single kind `heartbeat`, the webhook gets heartbeats instead of events.
        #[serde(default)]
        pub kinds: Vec<String>,
    }
}

responses! {
    /// A webhook and its state. Times are in Unix milliseconds.
    pub struct Webhook {
        /// The webhook's name.
        pub name: String,
        /// The event kinds that are sent; empty for all.
        pub kinds: Vec<String>,
        /// When the webhook was added.
        pub created: u64,
        /// The number of events that have yet to be sent.
        pub pending: u64,
        /// When the receiver last accepted a message.
        pub last_delivered: Option<u64>,
        /// When a message last reported missing events.
        pub last_gap: Option<u64>,
        /// When requests started to fail. Unset while they succeed.
        pub failing_since: Option<u64>,
        /// When the receiver answered with status 410. Nothing is sent until a test message is accepted.
        #[serde(default)]
        pub stopped_since: Option<u64>,
        /// Why the last attempt failed.
        pub error: Option<String>,
    }

    /// A new webhook.
    pub struct WebhookAdded {
        /// The webhook's name.
        pub name: String,
        /// The event kinds that are sent; empty for all.
        pub kinds: Vec<String>,
        /// The signing key: `whsec_` followed by base64.
        pub secret: String,
    }

    /// The result of a test message.
    pub struct WebhookTested {
        /// The webhook's name.
        pub name: String,
        /// Whether the receiver responded with a 2xx status.
        pub delivered: bool,
        /// The receiver's HTTP status, if it responded.
        pub status: Option<u16>,
        /// Why the message was not accepted.
        pub error: Option<String>,
    }

    /// The result of removing a webhook.
    pub struct WebhookRemoved {
        /// The webhook's name.
        pub name: String,
        /// Always true.
        pub removed: bool,
    }
}
