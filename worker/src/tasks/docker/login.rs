//! A login for a registry. The engine gets it with one pull, and sends it only to the registry that the image names.

use bollard::Docker;
use bollard::auth::DockerCredentials;

/// Not `Debug`, since it is a secret.
#[derive(Clone)]
pub(in crate::tasks) struct Login {
    user: String,
    password: String,
}

impl Login {
    /// It reaches the launcher like a rendered variable, so it is in no plan on disk. The container does not get it.
    pub(in crate::tasks) const VARIABLE: &str = "LONGSHORE_REGISTRY_LOGIN";

    /// Reads `USER:PASSWORD`. The password may have colons and several lines, as a JSON key file does.
    pub(in crate::tasks) fn parse(value: &str) -> Option<Self> {
        let (user, password) =
            value.split_once(':').filter(|(user, password)| !user.is_empty() && !password.is_empty())?;
        Some(Self { user: user.to_owned(), password: password.to_owned() })
    }

    /// The engine expects the login in URL-safe base64, and silently ignores it otherwise. bollard uses the standard alphabet.
    pub(super) fn adapt(docker: &Docker) -> Docker {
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
