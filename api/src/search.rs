//! Search by plain words, for users who do not know selectors.

use crate::Consistency;
use crate::nodes::NodeState;

routes! {
    /// Finds the nodes, labels, instances and apps that contain every given word, ignoring case.
    SEARCH: GET "/v1/search", Read, (SearchQuery, ()) -> Json<SearchResults>, site();
}

requests! {
    /// What to search for.
    pub struct SearchQuery {
        /// Words separated by whitespace, at most 200 characters in all.
        pub text: String,
        /// The maximum number of matches of each kind; 50 by default.
        pub limit: Option<u32>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

responses! {
    /// The matches of a search. Each list has exact matches first, and is otherwise sorted by name.
    pub struct SearchResults {
        /// The nodes whose name or labels contain the words.
        pub nodes: Vec<NodeMatch>,
        /// The labels whose name or value contains the words.
        pub labels: Vec<LabelMatch>,
        /// The instances whose name, app or flow contains the words.
        pub instances: Vec<InstanceMatch>,
        /// The apps whose name contains the words.
        pub apps: Vec<AppMatch>,
        /// The number of matches beyond `limit`.
        pub omitted: usize,
    }

    /// A node that a search has found.
    pub struct NodeMatch {
        /// The node id.
        pub id: String,
        /// The node's name.
        pub name: String,
        /// Whether it is a control node.
        pub control: bool,
        /// The node's reported state.
        pub state: NodeState,
        /// The node's effective labels, such as `dc=eu, gpu`.
        pub labels: String,
    }

    /// A label that a search has found.
    pub struct LabelMatch {
        /// The label's name.
        pub name: String,
        /// The label's value, if it has one.
        pub value: Option<String>,
        /// The number of nodes that have the label with this value.
        pub nodes: usize,
    }

    /// An instance that a search has found.
    pub struct InstanceMatch {
        /// The instance's name.
        pub instance: String,
        /// The name of the instance's app.
        pub app: String,
        /// The name of the flow that the instance runs.
        pub flow: String,
    }

    /// An app that a search has found.
    pub struct AppMatch {
        /// The app's name.
        pub name: String,
        /// The number of the app's instances, including stopped ones.
        pub instances: usize,
    }
}
