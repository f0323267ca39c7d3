//! Evaluates a worker's labels and `site_dir` as its templates do.

use longshore_api::nodes::Node;
use longshore_wire::Labels;
use longshore_wire::site_dir::{SiteDir, SiteDirError};

/// Returns the labels that a worker's templates see.
pub(crate) fn template_labels(node: &Node) -> Labels {
    node.platform.parse::<Labels>().unwrap_or_default().merged(&node.labels.parse().unwrap_or_default(), &[])
}

/// Returns a worker's site directory.
pub(crate) fn resolve(pattern: &SiteDir, node: &Node) -> Result<String, SiteDirError> {
    let labels = template_labels(node);
    pattern.resolve(&node.name, |name| labels.get(name).flatten())
}
