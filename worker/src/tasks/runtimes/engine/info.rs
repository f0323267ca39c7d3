//! Adapts a run to the way in which its engine confines containers, or refuses it. Errors are messages for users.
//!
//! The task's directories belong to real users, and have the worker's SELinux label. A container can use them only if
//! its ids are the machine's, and SELinux leaves it as unconfined as an app's plain processes.

use super::{Engine, elements, query_blocking};
use serde_json::{Value, json};

pub(crate) const NO_SELINUX_LABEL: &str = "label=disable";

/// How an engine confines containers, and what it supports.
#[derive(Debug, Default)]
pub(crate) struct EngineInfo {
    is_rootless: bool,
    /// Docker's `userns-remap`.
    remaps_users: bool,
    pub(crate) has_selinux: bool,
    /// Whether it has the logging driver `local`.
    pub(crate) has_local_log: bool,
}

impl Engine {
    pub(crate) async fn info(&self) -> Result<EngineInfo, String> {
        let info =
            self.get("/info").call().await.map_err(|error| format!("cannot query the Docker engine: {error}"))?;
        let options = || elements(&info["SecurityOptions"]).iter().filter_map(Value::as_str);
        let has = |name| options().any(|option| option.split(',').next() == Some(name));
        Ok(EngineInfo {
            is_rootless: has("name=rootless"),
            remaps_users: has("name=userns"),
            has_selinux: has("name=selinux"),
            has_local_log: elements(&info["Plugins"]["Log"]).contains(&json!("local")),
        })
    }

    /// Checks that this engine can run projects. Blocks.
    pub(crate) fn check_for_projects(&self) -> Result<(), String> {
        query_blocking(async { self.info().await?.check_project() })
    }
}

impl EngineInfo {
    /// Says why a container's ids differ from the machine's, if they do.
    fn id_mapping(&self) -> Option<&'static str> {
        if self.is_rootless {
            Some("the Docker engine is rootless")
        } else {
            self.remaps_users.then_some("the Docker engine has `userns-remap`")
        }
    }

    /// Checks that a container of the `docker` runtime can run. A worker that is root gives each app its own user,
    /// which no mapping includes.
    pub(crate) fn check_container(&self, worker_uid: u32) -> Result<(), String> {
        match self.id_mapping() {
            Some(cause) if worker_uid == 0 => Err(format!(
                "{cause}, so it cannot run a container as the app's user; use an engine that runs as root, without a user namespace"
            )),
            _ => Ok(()),
        }
    }

    /// Adapts the request that creates a container which has passed [`EngineInfo::check_container`].
    pub(crate) fn adapt_container(&self, config: &mut Value) {
        if self.has_selinux {
            add_option(&mut config["HostConfig"]["SecurityOpt"], NO_SELINUX_LABEL);
        }
        if self.is_rootless {
            // The worker reaches only a rootless engine of its own user, and that user is root in a container.
            config["User"] = json!("0:0");
        }
    }

    /// Checks that a project can run. Its services choose their own users.
    pub(crate) fn check_project(&self) -> Result<(), String> {
        self.id_mapping().map_or(Ok(()), |cause| {
            Err(format!(
                "{cause}, so a project's data would belong to other users than its services; use an engine that runs as root, without a user namespace"
            ))
        })
    }
}

fn add_option(options: &mut Value, option: &str) {
    *options = [elements(options), &[json!(option)]].concat().into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::runtimes::engine::tests::serve;
    use tokio::net::UnixListener;

    /// Queries an engine that has these options, besides the usual one.
    async fn security(options: &[&str]) -> EngineInfo {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine { socket: dir.path().join("engine.sock").display().to_string() };
        let listener = UnixListener::bind(&engine.socket).unwrap();
        let info = json!({"SecurityOptions": ([&["name=seccomp,profile=default"], options].concat())});
        tokio::select! {
            info = engine.info() => info.unwrap(),
            () = serve(listener, |_, path| if path == "/info" { (200, info.clone()) } else { (404, json!({})) }) => {
                unreachable!()
            }
        }
    }

    #[tokio::test]
    async fn an_engine_that_maps_ids_is_refused_with_the_cause() {
        for (option, cause) in [("name=rootless", "is rootless"), ("name=userns", "`userns-remap`")] {
            let security = security(&[option]).await;
            assert!(security.check_project().unwrap_err().contains(cause));
            assert!(security.check_container(0).unwrap_err().contains(cause));
        }
        let plain = security(&[]).await;
        assert_eq!((plain.check_project(), plain.check_container(0)), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_rootless_engine_runs_a_container_as_the_workers_own_user() {
        let (security, mut config) = (security(&["name=rootless"]).await, json!({"User": "1000:1000"}));
        assert_eq!(security.check_container(1000), Ok(()));
        security.adapt_container(&mut config);
        assert_eq!(config, json!({"User": "0:0"}));
    }

    #[tokio::test]
    async fn selinux_does_not_confine_a_container() {
        let selinux = security(&["name=selinux"]).await;
        let mut config = json!({"HostConfig": {"SecurityOpt": ["no-new-privileges"]}});
        selinux.adapt_container(&mut config);
        assert_eq!(config["HostConfig"]["SecurityOpt"], json!(["no-new-privileges", "label=disable"]));
    }
}
