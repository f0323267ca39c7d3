//! Leases. The keys attached to a lease are deleted unless the lease is renewed in time.

use crate::ReadQuery;

routes! {
    /// Lists the leases.
    LIST: GET "/v1/leases", Read, (ReadQuery, ()) -> Json<Vec<Lease>>;
    /// Grants a lease.
    GRANT: POST "/v1/leases", Operate, ((), Json<NewLease>) -> Json<LeaseTtl>, status(201), dedup();
    /// Returns a lease with its keys.
    SHOW: GET "/v1/leases/{lease}", Read, (ReadQuery, ()) -> Json<LeaseDetail>;
    /// Revokes a lease and deletes its keys.
    REVOKE: DELETE "/v1/leases/{lease}", Operate, ((), ()) -> Json<LeaseRevoked>, dedup();
    /// Renews a lease.
    KEEP: POST "/v1/leases/{lease}/keep", Operate, ((), ()) -> Json<LeaseTtl>, app_socket();
}

requests! {
    /// A request to grant a lease.
    pub struct NewLease {
        /// The lease's time to live, in milliseconds.
        pub ttl_ms: u64,
    }
}

responses! {
    /// A lease that was granted or renewed.
    pub struct LeaseTtl {
        /// The lease id.
        pub lease: u64,
        /// The lease's time to live, in milliseconds.
        pub ttl_ms: u64,
    }

    /// A lease in a list.
    pub struct Lease {
        /// The lease id.
        pub lease: u64,
        /// The lease's time to live, in milliseconds.
        pub ttl_ms: u64,
        /// The number of times that the lease was renewed.
        pub renewals: u64,
        /// The number of attached keys.
        pub keys: usize,
    }

    /// A lease with its keys.
    pub struct LeaseDetail {
        /// The lease id.
        pub lease: u64,
        /// The lease's time to live, in milliseconds.
        pub ttl_ms: u64,
        /// The number of times that the lease was renewed.
        pub renewals: u64,
        /// The keys attached to the lease.
        pub keys: Vec<String>,
    }

    /// A lease that was revoked.
    pub struct LeaseRevoked {
        /// The lease id.
        pub lease: u64,
        /// The number of deleted keys.
        pub keys: u32,
    }
}
