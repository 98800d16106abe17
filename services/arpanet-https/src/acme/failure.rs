//! Explains a failed order in plain words. Without I/O.

use arpanet_core::Error;
use instant_acme::Problem;

use crate::schedule::{Failure, Stage};

const DNS_HINT: &str =
    "give the name an A record with the public address of a node; the cluster then orders again";
const PORT_HINT: &str = "each A and AAAA record of the name must lead to a running node whose firewall accepts port 80; after a change there, run `arpanet2 https retry`";
const OWN_HINT: &str =
    "use a public host name, or http://, or add your own certificate with `arpanet2 https add`";
pub(crate) const ISSUER_HINT: &str =
    "check the nodes' access to the internet, and the issuer in `arpanet2 https`";

fn kind(problem: &Problem) -> &str {
    let name = problem.r#type.as_deref().unwrap_or_default();
    name.trim_start_matches("urn:ietf:params:acme:error:")
}

pub(super) fn is_rate_limit(problem: &Problem) -> bool {
    kind(problem) == "rateLimited"
}

/// Whether the cause of a refused order can be that the issuer has lost the account.
pub(super) fn can_concern_account(error: &instant_acme::Error) -> bool {
    const OTHER_CAUSES: [&str; 2] = ["rateLimited", "rejectedIdentifier"];
    match error {
        instant_acme::Error::Api(problem) => !OTHER_CAUSES.contains(&kind(problem)),
        _ => true,
    }
}

/// Let's Encrypt also reports a paused name as a rate limit. Only a person ends that pause, by a link that is too long for a message.
pub(crate) fn of_rate_limit(detail: &str) -> Failure {
    const MAX_LINK_BYTES: usize = 1_000;
    let is_link = |link: &&str| {
        link.starts_with("https://")
            && link.len() <= MAX_LINK_BYTES
            && link.bytes().all(|byte| byte.is_ascii_graphic())
    };
    if let Some((reason, rest)) = detail.split_once("Please visit: ")
        && let Some(link) = rest.split_whitespace().next().filter(is_link)
    {
        let cause = "the issuer has paused the name after many failed orders";
        let hint = format!("correct the name's DNS records, and end the pause at {link}");
        return Failure::new(Stage::Request, cause, reason, &hint);
    }
    let hint = "wait; the cluster orders again when the issuer allows that";
    Failure::new(
        Stage::Request,
        "the issuer's rate limit is reached",
        detail,
        hint,
    )
}

pub(super) fn of_client(error: &Error) -> Failure {
    Failure::new(
        Stage::Request,
        "the order could not be completed",
        &error.message_with_causes(),
        ISSUER_HINT,
    )
}

pub(super) fn explain(
    error: &instant_acme::Error,
    directory: &str,
    retry_after: Option<u64>,
) -> Failure {
    let failure = match error {
        instant_acme::Error::Api(problem) => of_problem(problem),
        instant_acme::Error::Other(source) => {
            let first: &dyn std::error::Error = &**source;
            let root = std::iter::successors(Some(first), |it| it.source())
                .last()
                .unwrap_or(first)
                .to_string();
            let hint = match root.contains("certificate") {
                true => {
                    "give its root certificate with `arpanet2 https set --issuer-root FILE`; a public issuer needs the package ca-certificates on the nodes"
                }
                false => ISSUER_HINT,
            };
            Failure::new(
                Stage::Connection,
                &format!("the issuer {directory} is unreachable"),
                &root,
                hint,
            )
        }
        instant_acme::Error::Json(_) => {
            let cause = format!("{directory} does not respond like an ACME directory");
            Failure::new(
                Stage::Connection,
                &cause,
                "its response has another format",
                ISSUER_HINT,
            )
        }
        _ => Failure::new(
            Stage::Request,
            "the issuer has not completed the order",
            &error.to_string(),
            ISSUER_HINT,
        ),
    };
    Failure {
        retry_after,
        ..failure
    }
}

fn of_problem(problem: &Problem) -> Failure {
    use Stage::{Connection, Request, Validation};
    let detail = problem.detail.as_deref().unwrap_or(kind(problem));
    // Pebble reports a failed lookup as a failed connection, between two copies of the challenge's URL.
    let (kind, detail) = match detail.rsplit_once("\"lookup ") {
        Some((_, lookup)) => ("dns", lookup.trim_end_matches('"')),
        None => (kind(problem), detail),
    };
    let (stage, cause, hint) = match kind {
        "dns" | "unknownHost" => (
            Validation,
            "the issuer finds no address for the name",
            DNS_HINT,
        ),
        "connection" | "tls" => (
            Validation,
            "the issuer cannot connect to port 80 at the name's address",
            PORT_HINT,
        ),
        "unauthorized" | "incorrectResponse" => (
            Validation,
            "the issuer gets a wrong answer at the name's address, probably from another server",
            PORT_HINT,
        ),
        "caa" => (
            Validation,
            "a CAA record of the domain excludes the issuer",
            "add a CAA record for the issuer, and run `arpanet2 https retry`",
        ),
        "rateLimited" => return of_rate_limit(detail),
        "rejectedIdentifier" | "unsupportedIdentifier" => (
            Request,
            "the issuer gives no certificate for such a name",
            OWN_HINT,
        ),
        "invalidContact" | "unsupportedContact" => (
            Request,
            "the issuer refuses the email address",
            "change it with `arpanet2 https set --email ADDRESS`",
        ),
        "externalAccountRequired" => (
            Request,
            "the issuer needs an external account, which arpanet2 does not support",
            "choose another one with `arpanet2 https set --issuer URL`",
        ),
        "serverInternal" | "badNonce" | "accountDoesNotExist" => (
            Connection,
            "the issuer has failed",
            "wait; the cluster orders again",
        ),
        _ => (Request, "the issuer refuses the order", OWN_HINT),
    };
    Failure::new(stage, cause, detail, hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_name_or_a_rate_limit_keeps_the_account() {
        let concerns_account = |kind: &str| {
            let json = serde_json::json!({"type": format!("urn:ietf:params:acme:error:{kind}")});
            can_concern_account(&instant_acme::Error::Api(
                serde_json::from_value(json).unwrap(),
            ))
        };
        let kinds = [
            "rateLimited",
            "rejectedIdentifier",
            "accountDoesNotExist",
            "unauthorized",
        ];
        assert_eq!(kinds.map(concerns_account), [false, false, true, true]);
    }

    #[test]
    fn keeps_the_whole_link_that_ends_a_pause() {
        let link = format!("https://portal.test/unpause?jwt={}", "a.".repeat(300));
        let failure = of_rate_limit(&format!("Paused for a.test. Please visit: {link}\n"));
        assert!(failure.error.hint.ends_with(&link));
        assert!(
            failure
                .error
                .message
                .ends_with("orders (Paused for a.test)")
        );
    }
}
