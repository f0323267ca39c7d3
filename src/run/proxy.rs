//! Converts the `[proxy]` section into the transport's proxy settings.

use longshore_config::Config;
use longshore_transport::Proxy;

/// Returns the proxy that this node dials through, if any.
pub(super) fn proxy(config: &Config) -> Option<Proxy> {
    let no_proxy = config.proxy.no_proxy.join(",");
    // Without a proxy, a name that DNS does not know is an error, and is not left for the proxy to resolve.
    if no_proxy.split(',').any(|rule| rule.trim() == "*") {
        return None;
    }
    Proxy::new(&config.proxy.url.as_ref()?.with_password(), &no_proxy)
}
