//! Probes and metrics of the control node that answers.

routes! {
    /// Succeeds while the node runs.
    LIVE: GET "/livez", Public, ((), ()) -> Raw, media("text/plain");
    /// Succeeds while the node can serve requests.
    READY: GET "/readyz", Public, (ReadyQuery, ()) -> Raw, media("text/plain");
    /// Returns metrics for Prometheus.
    METRICS: GET "/metrics", Metrics, ((), ()) -> Raw, media("application/openmetrics-text");
}

requests! {
    /// Options of the readiness probe.
    pub struct ReadyQuery {
        /// Lists each check as text, unless it is `false` or `0`.
        pub verbose: Option<String>,
    }
}
