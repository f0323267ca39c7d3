//! Tests the way to the cluster while the worker still has its session.

use super::options::{dial_options, load, resolver_options};
use anyhow::Context as _;
use futures_util::future::select_ok;
use longshore_cli::args::local::ConfigFile;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::{DialError, dial};
use longshore_wire::ClusterUri;
use longshore_worker::RestartCheck;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Short enough for the reply to reach the owner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the check that keeps a reboot from ending the worker's last session.
pub(super) fn restart_check(file: &Path, running: &Config) -> RestartCheck {
    let (file, running) = (file.to_owned(), Arc::new(running.clone()));
    Arc::new(move || {
        let (file, running) = (ConfigFile { file: file.clone() }, Arc::clone(&running));
        Box::pin(async move {
            // With invalid files, the next start uses the last good ones.
            let next = longshore_spawn::spawn_blocking(move || load(&file)).await.ok().and_then(Result::ok);
            let describe = |error| format!("the worker could not reconnect with the settings in its files: {error:#}");
            check_way(&running, next.as_ref().unwrap_or(&running)).await.map_err(describe)
        })
    })
}

/// Fails if a worker that is connected with `running` would be cut off after a restart with `next`. An address that it
/// has had all along may be down, because it remembers others. Those have the same proxy and certificate checks.
pub(super) async fn check_way(running: &Config, next: &Config) -> anyhow::Result<()> {
    if next.cluster.discovery.is_empty() {
        return Ok(());
    }
    let Err(error) = probe(next).await else { return Ok(()) };
    let is_general = |error: &DialError| error.is_rejected_certificate() || matches!(error, DialError::Proxy { .. });
    if error.downcast_ref().is_some_and(is_general) || uris_to_prove(running, next).is_some() {
        Err(error)
    } else {
        Ok(())
    }
}

/// Succeeds if one of the configured addresses can be dialed, with a certificate that is accepted.
async fn probe(config: &Config) -> anyhow::Result<()> {
    let connect = async {
        let options = dial_options(config)?;
        let endpoints =
            Discovery::new(resolver_options(config)).resolve_all(&config.cluster.discovery).await?.endpoints;
        anyhow::ensure!(!endpoints.is_empty(), "the URIs have no address");
        select_ok(endpoints.iter().map(|endpoint| dial(endpoint, &options))).await?;
        Ok(())
    };
    timeout(PROBE_TIMEOUT, connect).await.context("no address responds")?
}

/// A session proves a new way to the cluster only if it took that way, and not an address that worked before.
pub(super) fn uris_to_prove(old: &Config, new: &Config) -> Option<Vec<ClusterUri>> {
    let uris = &new.cluster.discovery;
    let added: Vec<_> = uris.iter().filter(|uri| !old.cluster.discovery.contains(uri)).cloned().collect();
    if !added.is_empty() {
        return Some(added);
    }
    let is_same_way = (&old.cluster, &old.tls, &old.proxy, &old.dns) == (&new.cluster, &new.tls, &new.proxy, &new.dns);
    (!is_same_way && !uris.is_empty()).then(|| uris.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_way_to_the_cluster_must_carry_the_session() {
        let config = |text: &str| toml::from_str::<Config>(text).unwrap();
        let old = config("cluster.discovery = 'longshore://a, longshore://b'");
        let hosts =
            |text| Some(Vec::from_iter(uris_to_prove(&old, &config(text))?.into_iter().map(|uri| uri.host)).concat());
        assert_eq!(hosts("cluster.discovery = 'longshore://a, longshore://b'\nworker.shell = true"), None);
        assert_eq!(hosts("cluster.discovery = 'longshore://a, longshore://c'").unwrap(), "c");
        assert_eq!(hosts("cluster.discovery = 'longshore://b'").unwrap(), "b");
        assert_eq!(hosts("cluster.discovery = 'longshore://a, longshore://b'\ntls.verify = 'system'").unwrap(), "ab");
    }
}
