//! Finds the data directory that `snapshot restore` and `recover` work on.

use crate::run;
use longshore_cli::args::local::ConfigFile;
use longshore_cli::args::snapshot::StoppedNode;
use longshore_cli::args::token::SYSTEM_CONFIG_DIR;
use longshore_cli::error::CliError;
use longshore_cli::output;
use longshore_wire::Role;
use std::path::{Path, PathBuf, absolute};

/// The data directory of a stopped control node.
pub(super) struct ControlDir {
    pub(super) path: PathBuf,
    /// The configuration file that names the directory; `None` with `--data`.
    pub(super) config_file: Option<PathBuf>,
    /// The cluster name in that file.
    pub(super) cluster: Option<String>,
    /// The node's secret, according to that file.
    pub(super) secret_file: Option<PathBuf>,
}

impl ControlDir {
    /// Resolves `--config` or `--data`.
    pub(super) fn find(args: &StoppedNode) -> anyhow::Result<Self> {
        let Some(file) = &args.config else {
            let path = args.data.clone().expect("the parser requires --config or --data");
            warn_if_service_differs(&path);
            return Ok(Self { path, config_file: None, cluster: None, secret_file: None });
        };
        let config = run::load(&ConfigFile { file: file.clone() })?;
        if !config.has_role(Role::Control) {
            let message = format!("{} is not the configuration of a control node (node.roles)", file.display());
            return Err(CliError::usage(message).into());
        }
        let path = config.role_data_dir(Role::Control);
        let secret_file = Some(config.auth.secret_file);
        Ok(Self { path, config_file: Some(file.clone()), cluster: Some(config.cluster.name), secret_file })
    }
}

/// Warns if this machine's control service is configured with another data directory.
fn warn_if_service_differs(path: &Path) {
    let file = Path::new(SYSTEM_CONFIG_DIR).join("control.toml");
    let Ok(config) = longshore_config::load(&file, std::iter::empty()) else { return };
    let configured = config.role_data_dir(Role::Control);
    if absolute(path).is_ok_and(|path| path != configured) {
        output::message(&format!(
            "warning: the control node of {0} uses {1}, not {2}. For that node, run this command with `-c {0}` instead of --data",
            file.display(),
            configured.display(),
            path.display()
        ));
    }
}
