//! The registries that images come from, by Docker's rules for names.

mod failure;

pub use failure::PullFailure;

pub const DOCKER_HUB: &str = "docker.io";
pub const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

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

/// Adds the tag `latest` to a name that has neither a tag nor a digest.
pub fn with_tag(name: &str) -> String {
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag { name.to_owned() } else { format!("{name}:latest") }
}

pub fn repository_of(name: &str) -> &str {
    let tagged = name.split('@').next().unwrap_or(name);
    tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(tagged, |(repository, _)| repository)
}

/// The engine may abbreviate either name.
pub fn is_same_repository(one: &str, other: &str) -> bool {
    let (one, other) = (repository_of(one), repository_of(other));
    one.ends_with(other) || other.ends_with(one)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_image_is_from_docker_hub_unless_it_starts_with_a_host() {
        let images = ["pg:16", "team/web", "index.docker.io/a/b", "R.example:5000/web", "localhost/web"];
        assert_eq!(images.map(super::host_of), ["docker.io", "docker.io", "docker.io", "r.example:5000", "localhost"]);
    }
}
