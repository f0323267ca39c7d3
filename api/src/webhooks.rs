//! Webhooks: the cluster posts its events to a URL. URLs often contain a secret, so no route returns them.

use crate::ReadQuery;

routes! {
    /// Lists the webhooks and the state of their deliveries.
    LIST: GET "/v1/webhooks", Read, (ReadQuery, ()) -> Json<Vec<Webhook>>;
    /// Adds a webhook. Only this response contains its signing key.
    ADD: POST "/v1/webhooks", Admin, ((), Json<NewWebhook>) -> Json<WebhookAdded>, status(201);
    /// Sends one test message from this control node.
    TEST: POST "/v1/webhooks/{webhook}/test", Admin, ((), ()) -> Json<WebhookTested>;
    /// Removes a webhook.
    REMOVE: DELETE "/v1/webhooks/{webhook}", Admin, ((), ()) -> Json<WebhookRemoved>;
}

requests! {
    /// A webhook to add. It gets the events from now on.
    pub struct NewWebhook {
        /// Its name.
        pub name: String,
        /// An `http` or `https` URL.
        pub url: String,
        /// Kinds of events, such as `node.lost`, or their prefixes, such as `node`. By default all.
        #[serde(default)]
        pub kinds: Vec<String>,
    }
}

responses! {
    /// A webhook. Times are Unix milliseconds.
    pub struct Webhook {
        /// Its name.
        pub name: String,
        /// The kinds of events that it gets; empty for all.
        pub kinds: Vec<String>,
        /// When it was added.
        pub created: u64,
        /// How many events wait for delivery.
        pub pending: u64,
        /// When the receiver last accepted a message.
        pub last_delivered: Option<u64>,
        /// When a message last reported missing events.
        pub last_gap: Option<u64>,
        /// Set while deliveries fail.
        pub failing_since: Option<u64>,
        /// Why the last attempt failed.
        pub error: Option<String>,
    }

    /// A new webhook.
    pub struct WebhookAdded {
        /// Its name.
        pub name: String,
        /// The kinds of events that it gets; empty for all.
        pub kinds: Vec<String>,
        /// The signing key: `whsec_` and base64.
        pub secret: String,
    }

    /// The result of a test message.
    pub struct WebhookTested {
        /// The webhook's name.
        pub name: String,
        /// Whether the receiver answered with a 2xx status.
        pub delivered: bool,
        /// The receiver's HTTP status, if it answered.
        pub status: Option<u16>,
        /// Why the message was not delivered.
        pub error: Option<String>,
    }

    /// A removed webhook.
    pub struct WebhookRemoved {
        /// Its name.
        pub name: String,
        /// Always true.
        pub removed: bool,
    }
}
