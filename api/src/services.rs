//! Services: the ports that tasks serve under a name, and the tasks that use them.

use crate::Consistency;
use crate::requests::NodeError;
use std::collections::BTreeMap;

routes! {
    /// Lists the services that an app declares or that a task serves or uses, sorted by name.
    LIST: GET "/v1/services", Read, (ServiceListQuery, ()) -> Json<Vec<Service>>, site(), paged();
    /// Shows a service with its providers and users.
    SHOW: GET "/v1/apps/{app}/services/{service}", Read, (ServiceQuery, ()) -> Json<ServiceDetails>, site();
    /// Upgrades the connection to a session whose streams are connections to a service.
    STREAMS: POST "/v1/apps/{app}/services/{service}/streams", Forward, (ServiceStreamsQuery, ()) -> Raw, site(),
        status(101), headers(&[("Upgrade", "`longshore/1`, with `Connection: upgrade`")]);
}

requests! {
    /// Selects the services to list.
    pub struct ServiceListQuery {
        /// Counts only the tasks on matching workers, and omits the services that have none there.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The maximum number of items in the response; unlimited by default.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects the providers and users of a service to show.
    pub struct ServiceQuery {
        /// Only the tasks on matching workers.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The maximum number of providers, and of users, to list; 50 by default. The counts include the rest.
        pub limit: Option<u32>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects the providers that a session connects to.
    pub struct ServiceStreamsQuery {
        /// Only the providers on this worker, by name or id.
        pub node: Option<String>,
    }
}

responses! {
    /// A service, with totals over its providers and users.
    pub struct Service {
        /// The service's name, as `APP/NAME`.
        pub service: String,
        /// Whether the newest version of the app declares the service. If not, no task may connect.
        pub declared: bool,
        /// The apps that the newest version allows to connect.
        pub allow: Vec<String>,
        /// The number of tasks that serve the service.
        pub provider_count: usize,
        /// How many of those tasks get new connections.
        pub ready_count: usize,
        /// The totals over all users.
        #[serde(flatten)]
        pub usage: ServiceUsage,
        /// The instances whose tasks use the service, sorted by name.
        pub used_by: Vec<UsingInstance>,
    }

    /// Totals over several users of a service. A task that declares the service under two names counts twice.
    pub struct ServiceUsage {
        /// The number of users.
        pub user_count: usize,
        /// The number of users whose latest connection failed.
        pub failing_count: usize,
        /// The number of users whose worker is not connected. Their paths and counters are unknown.
        pub offline_count: usize,
        /// The number of users on each path that has any: `local`, `direct` or `relay`.
        pub paths: BTreeMap<String, usize>,
        /// The sums of the users' counters.
        #[serde(flatten)]
        pub traffic: ServiceTraffic,
    }

    /// Counters that connected workers report with a delay. They start at 0 when a worker or a task is replaced.
    #[derive(Copy)]
    pub struct ServiceTraffic {
        /// The number of connections that are open now.
        pub open: u64,
        /// The number of connections that were established.
        pub connections: u64,
        /// The number of connections that could not be established.
        pub failures: u64,
        /// The bytes sent to providers.
        pub bytes_sent: u64,
        /// The bytes received from providers.
        pub bytes_received: u64,
    }

    /// How the tasks of one instance use a service.
    pub struct UsingInstance {
        /// The instance's name.
        pub instance: String,
        /// The name of the instance's app.
        pub app: String,
        /// The totals over the instance's tasks.
        #[serde(flatten)]
        pub usage: ServiceUsage,
    }

    /// A service with its tasks. Both lists start with the tasks that have a problem, and are then sorted by worker.
    pub struct ServiceDetails {
        /// The fields that also appear in the list of services.
        #[serde(flatten)]
        pub summary: Service,
        /// The first `limit` tasks that serve the service.
        pub providers: Vec<ProviderTask>,
        /// The first `limit` tasks that use the service.
        pub users: Vec<UserTask>,
    }

    /// A task that serves a service.
    pub struct ProviderTask {
        /// The task's id.
        pub task: String,
        /// The name of the task's instance.
        pub instance: String,
        /// The worker's id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
        /// The worker's site, if it has one.
        pub site: Option<String>,
        /// The app version that the task runs.
        pub version: u32,
        /// Whether the task gets new connections.
        pub ready: bool,
        /// Why the task is not ready.
        pub reason: Option<String>,
    }

    /// A task that uses a service.
    pub struct UserTask {
        /// The task's id.
        pub task: String,
        /// The name of the task's instance.
        pub instance: String,
        /// The name of the task's app.
        pub app: String,
        /// The `NAME` of the flow's `uses.NAME`.
        pub name: String,
        /// The worker's id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
        /// The worker's site, if it has one.
        pub site: Option<String>,
        /// How far from the task a provider may be.
        pub reach: Reach,
        /// Whether the worker is not connected. The task may still reach the providers of its own site.
        pub offline: bool,
        /// The path of the latest connection. Before the first one, the path that it is expected to take.
        pub path: Option<ServicePath>,
        /// Why the path is `relay`, which works only while both workers reach the control nodes.
        pub path_reason: Option<String>,
        /// Why the cluster expects a new connection to fail, such as a missing right.
        pub problem: Option<String>,
        /// Why the latest connection failed; `null` once a later one has succeeded.
        pub failure: Option<NodeError>,
        /// The task's counters.
        #[serde(flatten)]
        pub traffic: ServiceTraffic,
    }

    /// A port that a flow offers as a service.
    pub struct ServedPort {
        /// The port number as text, or a template that renders to one.
        pub port: String,
        /// The apps that may connect.
        pub allow: Vec<String>,
    }

    /// A service that a flow connects to.
    pub struct Upstream {
        /// The service's name, as `APP/NAME`.
        pub service: String,
        /// How far from a task its provider may be.
        pub reach: Reach,
        /// If set, only the tasks of this instance are providers.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub instance: Option<String>,
    }
}

enums! {
    /// How far from a task its provider may be. Within the reach, nearer providers are preferred.
    pub enum Reach {
        /// The task's own worker.
        Machine,
        /// Any worker of the task's site.
        Site,
        /// Any worker.
        Cluster,
    }

    /// The route that a connection takes to its provider.
    pub enum ServicePath {
        /// The provider runs on the same worker.
        Local,
        /// A connection between two workers of one site.
        Direct,
        /// Through the control nodes.
        Relay,
    }
}
