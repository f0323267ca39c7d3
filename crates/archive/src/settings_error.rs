//! Errors in a flow's settings. The same checks run on `app.toml`, on a manifest and on a deployment, so the caller
//! adds where the setting is.

/// A setting of a flow that is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    /// The message of a name check in `longshore_wire`.
    #[error("{0}")]
    Name(String),
    #[error("a flow can have at most {0} entries in `serves`, and as many in `uses`")]
    TooManyServices(usize),
    #[error("the services '{0}' and '{1}' would set the same variable; rename one of them")]
    SameVariable(String, String),
    #[error("the services '{0}' and '{1}' have the same port; declare it once")]
    SamePort(String, String),
    #[error("a service is named APP/NAME, such as \"shop/sql\" for `serves.sql` of the app shop")]
    UnqualifiedService,
    #[error("`allow` can name at most {0} apps")]
    TooManyAllowedApps(usize),
    #[error("the port's template is longer than {0} bytes")]
    PortTemplateTooLong(usize),
    #[error("{0:?} is not a port from 1 to 65535")]
    InvalidPort(String),
    #[error("a flow can have at most {0} variables in `env` and {0} files in `files`")]
    TooManyTemplates(usize),
    #[error("the total size of the environment variables in `env` exceeds {kib} KiB; use `files` for large values")]
    EnvTooLarge { kib: usize },
    #[error(
        "invalid name in `env`: a variable's name must be up to 128 characters A-Z a-z 0-9 _ . - and start with a letter or _"
    )]
    InvalidVariable,
    #[error("environment variables that begin with LONGSHORE_ are reserved for the worker; choose another name")]
    ReservedVariable,
    #[error("in `files`, {0:?} is not a relative path without . or .. components")]
    InvalidFileName(String),
    #[error("in `files`, '{0}' is both a file and a directory")]
    FileAndDir(String),
    #[error(
        "the secrets '{first}' and '{second}' have the same name, so templates would see both as `secrets.{name}`; store one of them under another name"
    )]
    ConflictingSecrets { first: String, second: String, name: String },
}
