//! Classifies failed pulls. Engines report most failures with the same status, so only the message distinguishes a wrong name
//! from a wrong password. Without I/O.

use arpanet_core::runtime::PullRequest;
use arpanet_core::{Error, ErrorKind};

use crate::error::{backend_error, engine_message};

/// Parts of error messages from Docker and Podman. The first match applies.
const MESSAGE_PATTERNS: &[(&[&str], PullErrorKind)] = &[
    (
        &["no space left on device", "disk quota exceeded"],
        PullErrorKind::DiskFull,
    ),
    (
        &["toomanyrequests", "too many requests", "rate limit"],
        PullErrorKind::RateLimited,
    ),
    (
        &[
            "no matching manifest",
            "no image found in image index",
            "no image found in manifest list",
        ],
        PullErrorKind::WrongPlatform,
    ),
    (
        &[
            "invalid reference format",
            "invalid repository name",
            "must be lowercase",
        ],
        PullErrorKind::InvalidName,
    ),
    (
        &["http response to https client", "x509:", "tls: "],
        PullErrorKind::UntrustedRegistry,
    ),
    (
        &[
            "no such host",
            "connection refused",
            "connection reset",
            "network is unreachable",
            "no route to host",
            "i/o timeout",
            "timeout exceeded",
            "deadline exceeded",
            "request canceled while waiting",
            "server misbehaving",
            "temporary failure in name resolution",
            "bad gateway",
            "service unavailable",
            "unexpected eof",
            ": eof",
        ],
        PullErrorKind::RegistryUnreachable,
    ),
    // The containerd store adds "repository does not exist" to this, although the registry has only asked for a login.
    (
        &["no basic auth credentials"],
        PullErrorKind::Unauthenticated,
    ),
    // Docker Hub sends this for missing and for private images.
    (
        &["repository does not exist", "repository not found"],
        PullErrorKind::ImageNotFound,
    ),
    (
        &[
            "unauthorized",
            "authentication required",
            "incorrect username or password",
            "invalid username/password",
        ],
        PullErrorKind::Unauthenticated,
    ),
    (
        &["denied", "insufficient_scope", "forbidden"],
        PullErrorKind::AccessDenied,
    ),
    (
        &[
            "not found",
            "manifest unknown",
            "name unknown",
            "does not exist",
            "no such image",
        ],
        PullErrorKind::ImageNotFound,
    ),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PullErrorKind {
    DiskFull,
    RateLimited,
    WrongPlatform,
    InvalidName,
    UntrustedRegistry,
    RegistryUnreachable,
    ImageNotFound,
    Unauthenticated,
    AccessDenied,
    Other,
}

/// Classifies an error message. Ignores the image name in it, which can contain any of the patterns.
fn classify(image: &str, message: &str) -> PullErrorKind {
    let name = image.rsplit_once('@').map_or(image, |(name, _)| name);
    let path = name.rsplit_once('/').map_or(0, |(before, _)| before.len());
    let name = match name[path..].split_once(':') {
        Some((last, _)) => &name[..path + last.len()],
        None => name,
    };
    let message = message.replace(name, "").to_lowercase();
    let matching = MESSAGE_PATTERNS
        .iter()
        .find(|(patterns, _)| patterns.iter().any(|pattern| message.contains(pattern)));
    matching.map_or(PullErrorKind::Other, |(_, kind)| *kind)
}

const OFFLINE_HINT: &str = "docker load and docker import work without a registry";

/// Creates the error for a failed pull from the engine's message.
pub(super) fn pull_error(request: &PullRequest, message: &str) -> Error {
    let image = &request.image;
    let registry = request.registry();
    let registry_argument = registry.map_or_else(String::new, |registry| format!(" {registry}"));
    let has_credentials = request.credentials.is_some();
    let (kind, reason, hint) = match classify(image, message) {
        PullErrorKind::DiskFull => (
            ErrorKind::Exhausted,
            "the engine's disk is full",
            "free some space: docker system prune removes unused data".to_owned(),
        ),
        PullErrorKind::RateLimited => (
            ErrorKind::Unavailable,
            "its registry limits the number of pulls",
            format!("wait, or log in for a higher limit: docker login{registry_argument}"),
        ),
        PullErrorKind::WrongPlatform => (
            ErrorKind::Incompatible,
            "it does not support this machine's platform",
            "choose another image or tag".to_owned(),
        ),
        PullErrorKind::InvalidName => (
            ErrorKind::InvalidInput,
            "its name is invalid",
            "valid names are nginx:1 and registry.example:5000/team/web:1, in lower case"
                .to_owned(),
        ),
        PullErrorKind::UntrustedRegistry => (
            ErrorKind::Incompatible,
            "the engine does not trust its registry",
            format!(
                "let the engine trust the certificate of{registry_argument}, or add it to docker's insecure-registries or Podman's registries.conf"
            ),
        ),
        PullErrorKind::RegistryUnreachable => (
            ErrorKind::Unavailable,
            "its registry is out of reach",
            format!(
                "check that this host's engine can reach{}; {OFFLINE_HINT}",
                if registry_argument.is_empty() {
                    " the internet"
                } else {
                    &registry_argument
                }
            ),
        ),
        PullErrorKind::ImageNotFound => (
            ErrorKind::NotFound,
            "its registry does not have it",
            if has_credentials {
                format!("check its name; {OFFLINE_HINT}")
            } else {
                format!(
                    "check its name; a private image needs docker login{registry_argument}; {OFFLINE_HINT}"
                )
            },
        ),
        PullErrorKind::Unauthenticated if has_credentials => (
            ErrorKind::Unauthenticated,
            "its registry rejected the credentials",
            format!("check them, or log in again: docker login{registry_argument}"),
        ),
        PullErrorKind::Unauthenticated => (
            ErrorKind::Unauthenticated,
            "its registry requires a login",
            format!("log in and try again: docker login{registry_argument}"),
        ),
        PullErrorKind::AccessDenied => (
            ErrorKind::PermissionDenied,
            if has_credentials {
                "its registry denies access to this user"
            } else {
                "its registry denies anonymous access"
            },
            format!(
                "check its name, or log in as a user with access: docker login{registry_argument}"
            ),
        ),
        PullErrorKind::Other => (
            ErrorKind::Unavailable,
            "the engine reported an unknown error",
            OFFLINE_HINT.to_owned(),
        ),
    };
    backend_error(
        kind,
        format!("the image {image} cannot be pulled: {reason}"),
    )
    .with_hint(hint)
    .with_source(engine_message(message).unwrap_or_else(|| "the engine gave no reason".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use arpanet_core::runtime::RegistryCredentials;

    use super::*;

    #[test]
    fn classifies_messages_of_docker_and_podman() {
        // The messages are from Docker 20.10, Docker with the containerd store, and Podman.
        let check = |kind, messages: &[&str]| {
            for message in messages {
                let error = pull_error(&PullRequest::new("web:1"), message);
                assert_eq!(error.kind(), kind, "{message}");
                assert!(error.hint().is_some(), "{message}");
                let source = error.source().unwrap().to_string();
                assert!(source.contains(message), "{source}");
            }
        };
        check(
            ErrorKind::NotFound,
            &[
                "manifest for 127.0.0.1:5000/web:2 not found: manifest unknown: manifest unknown",
                "pull access denied for nonexistent, repository does not exist or may require 'docker login': denied: requested access to the resource is denied",
                "failed to resolve reference \"registry.example/web:1\": registry.example/web:1: not found",
                "initializing source docker://127.0.0.1:5000/web:2: reading manifest 2 in 127.0.0.1:5000/web: manifest unknown",
            ],
        );
        check(
            ErrorKind::Unavailable,
            &[
                "Get \"http://127.0.0.1:5000/v2/\": dial tcp 127.0.0.1:5000: connect: connection refused",
                "Get \"https://registry.example/v2/\": dial tcp: lookup registry.example: no such host",
                "Get \"https://registry.example/v2/\": net/http: request canceled while waiting for connection (Client.Timeout exceeded while awaiting headers)",
                "toomanyrequests: You have reached your pull rate limit",
                "initializing source docker://127.0.0.1:1/web:1: pinging container registry 127.0.0.1:1: Get \"http://127.0.0.1:1/v2/\": dial tcp 127.0.0.1:1: connect: connection refused",
                "something else",
            ],
        );
        check(
            ErrorKind::Unauthenticated,
            &[
                "Head \"http://127.0.0.1:5000/v2/web/manifests/1\": no basic auth credentials",
                "Head \"http://127.0.0.1:5000/v2/web/manifests/1\": unauthorized: authentication required",
                "failed to resolve reference \"127.0.0.1:5000/web:1\": pull access denied, repository does not exist or may require authorization: authorization failed: no basic auth credentials",
                "failed to authorize: failed to fetch anonymous token: unexpected status: 401 Unauthorized",
                "initializing source docker://127.0.0.1:5000/web:1: unable to retrieve auth token: invalid username/password: unauthorized: authentication required",
            ],
        );
        check(
            ErrorKind::Incompatible,
            &[
                "Get \"https://10.0.0.1:5000/v2/\": http: server gave HTTP response to HTTPS client",
                "Get \"https://10.0.0.1:5000/v2/\": x509: certificate signed by unknown authority",
                "no matching manifest for linux/arm64/v8 in the manifest list entries",
            ],
        );
        check(
            ErrorKind::Exhausted,
            &["write /var/lib/docker/tmp/GetImageBlob1: no space left on device"],
        );
        check(
            ErrorKind::InvalidInput,
            &["invalid reference format: repository name must be lowercase"],
        );
        check(
            ErrorKind::PermissionDenied,
            &["error from registry: denied"],
        );
    }

    #[test]
    fn names_the_registry_in_the_hint() {
        let request = PullRequest::new("127.0.0.1:5000/web:1");
        let message = "unauthorized: authentication required";
        let error = pull_error(&request, message);
        assert!(
            error
                .hint()
                .unwrap()
                .contains("docker login 127.0.0.1:5000")
        );
        assert!(error.to_string().contains("requires a login"), "{error}");
        let has_credentials =
            request.credentials(Some(RegistryCredentials::password("jane", "Pears")));
        let error = pull_error(&has_credentials, message);
        assert!(
            error.to_string().contains("rejected the credentials"),
            "{error}"
        );
        assert!(!format!("{error:?}").contains("Pears"));
    }

    #[test]
    fn ignores_the_image_name_in_the_message() {
        let message = |image: &str| format!("manifest for {image} not found");
        for image in [
            "team/denied:1",
            "127.0.0.1:5000/unauthorized",
            "denied@sha256:00",
        ] {
            let error = pull_error(&PullRequest::new(image), &message(image));
            assert_eq!(error.kind(), ErrorKind::NotFound, "{image}");
        }
    }
}
