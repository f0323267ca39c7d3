//! Health probes and metrics of the responding control node.

routes! {
    /// Liveness probe: succeeds while the node is running.
    LIVE: GET "/livez", Public, ((), ()) -> Raw, media("text/plain");
    /// Readiness probe: succeeds while the node can serve requests.
    READY: GET "/readyz", Public, (ReadyQuery, ()) -> Raw, media("text/plain");
    /// Returns metrics for Prometheus.
    METRICS: GET "/metrics", Metrics, ((), ()) -> Raw, media("application/openmetrics-text");
}

requests! {
    /// Options of the readiness probe.
    pub struct ReadyQuery {
        /// Lists the result of each check if set to any value other than `false` or `0`.
        pub verbose: Option<String>,
    }
}
