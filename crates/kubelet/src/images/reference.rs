//! Image references: `registry/repository:tag@digest`, completed the way Docker and containerd complete them.

use std::sync::LazyLock;

use regex::Regex;

/// The registry of references that name none.
pub const DOCKER_HUB: &str = "docker.io";
/// Docker Hub's former name, under which `docker login` still stores its credentials.
pub const DOCKER_HUB_INDEX: &str = "index.docker.io";
/// The host that serves Docker Hub's API.
pub const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// The longest registry and repository, with the slash between them.
const NAME_LIMIT_BYTES: usize = 255;

/// The grammar of a completed reference, from the OCI distribution specification.
static GRAMMAR: LazyLock<Result<Regex, regex::Error>> = LazyLock::new(|| {
    let label = "[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?";
    let segment = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let tag = "[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,127}";
    let digest = "sha256:[0-9a-f]{64}|sha384:[0-9a-f]{96}|sha512:[0-9a-f]{128}";
    let registry = format!(r"(?:{label}(?:\.{label})*|\[[0-9a-fA-F:]+\])(?::[0-9]+)?");
    Regex::new(&format!("^({registry})/({segment}(?:/{segment})*)(:{tag})?(@(?:{digest}))?$"))
});

/// A valid, complete image reference. It prints as the name under which containerd stores the image.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Reference {
    /// Host and optional port, such as `docker.io`.
    pub registry: String,
    /// The path in the registry, such as `library/busybox`.
    pub repository: String,
    /// `@digest` if there is one, or else `:tag`.
    version: String,
}

impl Reference {
    /// Parses the `image` of a container.
    pub fn parse(text: &str) -> Result<Self, String> {
        let grammar = GRAMMAR.as_ref().map_err(ToString::to_string)?;
        let full = normalize(text);
        let Some(parts) = grammar.captures(&full) else {
            let cause = if grammar.is_match(&full.to_lowercase()) { ": repository name must be lowercase" } else { "" };
            return Err(format!("invalid reference format{cause}"));
        };
        let part = |index| parts.get(index).map(|part| part.as_str().to_owned());
        let (registry, repository) = (part(1).unwrap_or_default(), part(2).unwrap_or_default());
        if registry.len() + 1 + repository.len() > NAME_LIMIT_BYTES {
            return Err(format!("repository name must not be more than {NAME_LIMIT_BYTES} characters"));
        }
        Ok(Self { registry, repository, version: part(4).or_else(|| part(3)).unwrap_or_default() })
    }
}

impl std::fmt::Display for Reference {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}{}", self.registry, self.repository, self.version)
    }
}

/// Completes an image name without validating it: `busybox` becomes `docker.io/library/busybox:latest`.
pub fn normalize(name: &str) -> String {
    let is_registry = |first: &str| first.contains(['.', ':']) || first == "localhost";
    let (registry, path) = match name.split_once('/') {
        Some((DOCKER_HUB_INDEX, path)) => (DOCKER_HUB, path),
        Some((first, path)) if is_registry(first) => (first, path),
        _ => (DOCKER_HUB, name),
    };
    let library = if registry == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    let tag = if path.contains([':', '@']) { "" } else { ":latest" };
    format!("{registry}/{library}{path}{tag}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_completed_as_docker_does() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (short, full) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("busybox:1.35", "docker.io/library/busybox:1.35"),
            ("docker.io/busybox", "docker.io/library/busybox:latest"),
            ("index.docker.io/bitnami/redis", "docker.io/bitnami/redis:latest"),
            ("bitnami/redis", "docker.io/bitnami/redis:latest"),
            ("localhost/x:V1", "localhost/x:V1"),
            ("host:5000/a/b", "host:5000/a/b:latest"),
            (&format!("host.test/a:1@{digest}"), &format!("host.test/a@{digest}")),
        ] {
            assert_eq!(Reference::parse(short).unwrap().to_string(), full);
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        for name in ["", "a b", "a:", "a//b", "https://host.test/a", "a@sha256:abc", "a:1\n", "{{image}}", "host.test/../a"] {
            assert_eq!(Reference::parse(name).unwrap_err(), "invalid reference format", "{name:?}");
        }
        assert!(Reference::parse("team/App").unwrap_err().contains("must be lowercase"));
        assert!(Reference::parse(&"a".repeat(300)).unwrap_err().contains("255 characters"));
    }
}
