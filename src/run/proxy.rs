//! Converts the `[proxy]` section into the transport's proxy settings.

use longshore_config::Config;
use longshore_transport::Proxy;

/// Returns the proxy that this node dials through, if any.
pub(super) fn proxy(config: &Config) -> Option<Proxy> {
    let no_proxy = config.proxy.no_proxy.join(",");
    // In hyper-util, `*` matches host names but not IP addresses, so handle it here.
    if no_proxy.split(',').any(|rule| rule.trim() == "*") {
        return None;
    }
    Proxy::new(&config.proxy.url.as_ref()?.with_password(), &no_proxy)
}
