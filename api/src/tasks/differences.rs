//! How a hand-run Compose project differs from the app that would adopt it.

use std::collections::BTreeMap;

responses! {
    /// What a site directory must have for a task's app to equal the hand-run project on its worker. All of it comes from
    /// the worker, except `has_own_credential`.
    pub struct Differences {
        /// The name of the project. `null` if the task has nothing to adopt.
        pub project: Option<String>,
        /// Whether that is because the task has adopted its project already.
        pub has_adopted: bool,
        /// The variables with which the project was interpolated, as far as they are known.
        #[serde(default)]
        pub variables: BTreeMap<String, SiteVariable>,
        /// The keys of the site's Compose file, for what the variables do not explain.
        pub edits: Vec<ComposeEdit>,
        /// The mounted files that differ.
        pub files: Vec<MountedFile>,
        /// The differences that no site directory can keep, as entries of `adopt_accept`.
        pub left: Vec<String>,
        /// Whether the worker can get a secret's value for its site.
        pub has_own_credential: bool,
    }

    /// A variable of a hand-run project.
    pub struct SiteVariable {
        /// Its value in that project.
        pub value: String,
        /// Whether the app would give it another value, or none.
        pub differs: bool,
        /// Whether the flow's `env` gives it this value already.
        pub is_set_by_flow: bool,
    }

    /// One key of a site's Compose file.
    pub struct ComposeEdit {
        /// The keys that lead to it, such as `services`, `web` and `ports`.
        pub path: Vec<String>,
        /// Its value. Texts are literal: a `$` is not doubled.
        pub value: serde_json::Value,
        /// Whether the value takes the place of the app's, instead of being merged with it.
        pub replaces: bool,
    }

    /// A file that a hand-run container has mounted, and that differs from the app's.
    pub struct MountedFile {
        /// The service that mounts it.
        pub service: String,
        /// The file's path in the container.
        pub target: String,
        /// The file's path in the app.
        pub path: String,
        /// Its entry in `adopt_accept`.
        pub name: String,
        /// Its content in base64. `null` if only its permissions differ.
        pub content: Option<String>,
        /// Whether it is executable.
        pub executable: bool,
        /// Its mode and owner, if only the owner may read it.
        pub private: Option<crate::apps::FilePermissions>,
    }
}
