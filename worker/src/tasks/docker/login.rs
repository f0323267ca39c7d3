//! Registry credentials. The engine receives them for a single pull, and sends them only to the image's registry.

use bollard::Docker;
use bollard::auth::DockerCredentials;

/// A registry user name and password. It does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(in crate::tasks) struct RegistryLogin {
    user: String,
    password: String,
}

impl RegistryLogin {
    /// The variable that carries the login to the launcher. It is passed like a rendered variable, so it never appears
    /// in a plan on disk. The container does not receive it.
    pub(in crate::tasks) const ENV_VAR: &str = "LONGSHORE_REGISTRY_LOGIN";

    /// Parses `USER:PASSWORD`. The password may contain colons and newlines, as a JSON key file does.
    pub(in crate::tasks) fn parse(value: &str) -> Option<Self> {
        let (user, password) = value.split_once(':')?;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        Some(Self { user: user.to_owned(), password: password.to_owned() })
    }

    /// Returns a client that sends the login in URL-safe base64. bollard uses the standard alphabet, and the engine
    /// silently ignores a login that it cannot decode.
    pub(super) fn with_url_safe_auth(docker: &Docker) -> Docker {
        docker.clone().with_request_modifier(|mut request| {
            if let Some(header) = request.headers_mut().get_mut("x-registry-auth")
                && let Ok(fixed) = header.to_str().unwrap_or_default().replace('+', "-").replace('/', "_").parse()
            {
                *header = fixed;
            }
            request
        })
    }

    pub(super) fn credentials(&self) -> DockerCredentials {
        let Self { user, password } = self.clone();
        DockerCredentials { username: Some(user), password: Some(password), ..DockerCredentials::default() }
    }
}
