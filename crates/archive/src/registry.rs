//! The registries that images come from, by Docker's rules for names.

pub const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Returns the host of the registry that has this image.
pub fn host_of(image: &str) -> String {
    image.split_once('/').and_then(|(first, _)| parse_host(first)).unwrap_or_else(|| DOCKER_HUB.to_owned())
}

/// Returns the usual form of a registry's `HOST[:PORT]`, or `None` if `text` is not one.
pub(crate) fn parse_host(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    let is_host = (host.contains(['.', ':']) || host == "localhost")
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte));
    if DOCKER_HUB_ALIASES.contains(&host.as_str()) { Some(DOCKER_HUB.to_owned()) } else { is_host.then_some(host) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_image_is_from_docker_hub_unless_it_starts_with_a_host() {
        let images = ["pg:16", "team/web", "index.docker.io/a/b", "R.example:5000/web", "localhost/web"];
        assert_eq!(images.map(super::host_of), ["docker.io", "docker.io", "docker.io", "r.example:5000", "localhost"]);
    }
}
