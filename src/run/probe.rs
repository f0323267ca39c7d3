//! Tests a changed way to the cluster while the worker still has its session.

use super::options::{dial_options, load, resolver_options};
use crate::args::local::ConfigFile;
use anyhow::Context as _;
use futures_util::future::select_ok;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::dial;
use longshore_wire::ClusterUri;
use longshore_worker::RestartCheck;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Short enough for the reply to reach the owner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(12);

/// Builds the check that keeps a reboot from putting an untested edit of the files into effect.
pub(super) fn restart_check(file: &Path, running: &Config) -> RestartCheck {
    let (file, running) = (file.to_owned(), Arc::new(running.clone()));
    Arc::new(move || {
        let (file, running) = (ConfigFile { file: file.clone() }, Arc::clone(&running));
        Box::pin(async move {
            // With invalid files, the next start uses the last good ones.
            let Ok(Ok(next)) = longshore_spawn::spawn_blocking(move || load(&file)).await else { return Ok(()) };
            if uris_to_prove(&running, &next).is_none() {
                return Ok(());
            }
            let describe =
                |error| format!("the worker's files have changed, and it cannot connect with them: {error:#}");
            probe(&next).await.map_err(describe)
        })
    })
}

/// Succeeds if one of the configured addresses can be dialed, with a certificate that is accepted.
pub(super) async fn probe(config: &Config) -> anyhow::Result<()> {
    let connect = async {
        let options = dial_options(config)?;
        let endpoints =
            Discovery::new(resolver_options(config)).resolve_all(&config.cluster.discovery).await?.endpoints;
        anyhow::ensure!(!endpoints.is_empty(), "cluster.discovery has no address");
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
