//! Adapts a run to the way in which its engine confines containers, or refuses it. Errors are messages for users.
//!
//! The task's directories belong to real users, and have the worker's SELinux label. A container can use them only if
//! its ids are the machine's, and SELinux leaves it as unconfined as an app's plain processes.

use super::{Engine, elements, query_blocking};
use serde_json::{Value, json};

const NO_SELINUX_LABEL: &str = "label=disable";

/// The security options of an engine.
#[derive(Debug, Default)]
pub(super) struct Security {
    is_rootless: bool,
    /// Docker's `userns-remap`.
    remaps_users: bool,
    has_selinux: bool,
}

impl Engine {
    /// An engine that does not respond has no options. The next request to it reports that.
    pub(super) async fn security(&self) -> Security {
        let info = self.get("/info").call().await.unwrap_or_default();
        let options = || elements(&info["SecurityOptions"]).iter().filter_map(Value::as_str);
        let has = |name| options().any(|option| option.split(',').next() == Some(name));
        Security {
            is_rootless: has("name=rootless"),
            remaps_users: has("name=userns"),
            has_selinux: has("name=selinux"),
        }
    }

    /// Checks that this engine can run projects. Blocks.
    pub(in crate::tasks) fn check_for_projects(&self) -> Result<(), String> {
        query_blocking(async { self.security().await.check_project() })
    }
}

impl Security {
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
    pub(super) fn check_container(&self, worker_uid: u32) -> Result<(), String> {
        match self.id_mapping() {
            Some(cause) if worker_uid == 0 => Err(format!(
                "{cause}, so it cannot run a container as the app's user; use an engine that runs as root, without a user namespace"
            )),
            _ => Ok(()),
        }
    }

    /// Adapts the request that creates a container which has passed [`Security::check_container`].
    pub(super) fn adapt_container(&self, config: &mut Value) {
        if self.has_selinux {
            add_option(&mut config["HostConfig"]["SecurityOpt"], NO_SELINUX_LABEL);
        }
        if self.is_rootless {
            // The worker reaches only a rootless engine of its own user, and that user is root in a container.
            config["User"] = json!("0:0");
        }
    }

    /// Checks that a project can run. Its services choose their own users.
    pub(super) fn check_project(&self) -> Result<(), String> {
        self.id_mapping().map_or(Ok(()), |cause| {
            Err(format!(
                "{cause}, so a project's data would belong to other users than its services; use an engine that runs as root, without a user namespace"
            ))
        })
    }

    /// Adapts a project's model. A service that sets an SELinux label keeps it.
    pub(super) fn adapt_project(&self, model: &mut Value) {
        if !self.has_selinux {
            return;
        }
        for (_, service) in model["services"].as_object_mut().into_iter().flatten() {
            let mut options = elements(&service["security_opt"]).iter().filter_map(Value::as_str);
            if !options.any(|option| option.starts_with("label")) {
                add_option(&mut service["security_opt"], NO_SELINUX_LABEL);
            }
        }
    }
}

fn add_option(options: &mut Value, option: &str) {
    *options = [elements(options), &[json!(option)]].concat().into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::docker::tests::serve;
    use tokio::net::UnixListener;

    /// Queries an engine that has these options, besides the usual one.
    async fn security(options: &[&str]) -> Security {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine { socket: dir.path().join("engine.sock").display().to_string() };
        let listener = UnixListener::bind(&engine.socket).unwrap();
        let info = json!({"SecurityOptions": ([&["name=seccomp,profile=default"], options].concat())});
        tokio::select! {
            security = engine.security() => security,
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
    async fn selinux_confines_only_a_service_that_sets_a_label() {
        let selinux = security(&["name=selinux"]).await;
        let mut config = json!({"HostConfig": {"SecurityOpt": ["no-new-privileges"]}});
        selinux.adapt_container(&mut config);
        assert_eq!(config["HostConfig"]["SecurityOpt"], json!(["no-new-privileges", "label=disable"]));

        let mut model = json!({"services": {"a": {}, "b": {"security_opt": ["label=type:db_t"]}}});
        let original = model.clone();
        security(&[]).await.adapt_project(&mut model);
        assert_eq!(model, original);
        selinux.adapt_project(&mut model);
        assert_eq!(model["services"]["a"]["security_opt"], json!(["label=disable"]));
        assert_eq!(model["services"]["b"], original["services"]["b"]);
    }
}
