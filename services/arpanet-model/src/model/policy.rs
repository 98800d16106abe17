//! The labels by which a user decides how a container is placed, replaced and failed over.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::application::UrlProtocol;
use arpanet_core::label;
use arpanet_core::relocation::FailoverSettings;

use super::backup::BackupPolicy;
use super::{Access, Url, Workload};
use crate::docker::Labels;
use crate::error::{Error, Result};

pub const START_FIRST: &str = "start-first";
pub const STOP_FIRST: &str = "stop-first";

pub(crate) const CLUSTER_SOCKET: &str = "cluster";
pub(crate) const ENGINE_SOCKET: &str = "engine";
pub(crate) const IGNORE_HEALTH: &str = "ignore";
/// The time for which a container with `arpanet.unhealthy=restart` can be unhealthy.
const RESTART_DELAY: Duration = Duration::from_secs(60);
/// Other changes of a service wait while its deploy watches it.
const MAX_MONITOR_MINUTES: u64 = 10;
const MAX_GROUP_CHARACTERS: usize = 63;
const MAX_DIRECTIVE_BYTES: usize = 32 << 10;

/// Returns the meaning of a label's value, or `None` without a value. `values` has the meanings; the hint names the first value of each.
pub(super) fn choose<T: Copy + PartialEq>(
    labels: Labels<'_>,
    name: &str,
    values: &[(&str, T)],
) -> Result<Option<T>> {
    let text = labels.setting(name);
    let normal = text.to_lowercase().replace('_', "-");
    match values.iter().find(|(value, _)| *value == normal) {
        None if !text.is_empty() => {
            let is_first =
                |own: &&(&str, T)| values.iter().find(|other| other.1 == own.1) == Some(own);
            let mut names = Vec::from_iter(values.iter().filter(is_first).map(|own| own.0));
            let last = names.pop().unwrap_or_default();
            let hint = format!("use {} or {last}", names.join(", "));
            Err(Error::invalid(format!("{text:?} is not a valid value of {name}")).with_hint(hint))
        }
        found => Ok(found.map(|(_, meaning)| *meaning)),
    }
}

fn flag(labels: Labels<'_>, name: &str) -> Result<Option<bool>> {
    let values = [
        ("true", true),
        ("false", false),
        ("yes", true),
        ("no", false),
        ("1", true),
        ("0", false),
    ];
    choose(labels, name, &values)
}

/// Reads `arpanet.update`. Returns whether it requests `start-first`.
pub(crate) fn starts_first(labels: Labels<'_>) -> Result<Option<bool>> {
    let values = [(START_FIRST, true), (STOP_FIRST, false)];
    choose(labels, label::UPDATE, &values)
}

/// Reads `arpanet.socket`. Returns the container's access to the endpoint, or `None` if it keeps the socket of its engine.
pub(crate) fn socket_access(labels: Labels<'_>) -> Result<Option<Access>> {
    let values = [
        ("read-only", Some(Access::ReadOnly)),
        ("readonly", Some(Access::ReadOnly)),
        ("logs", Some(Access::Logs)),
        (CLUSTER_SOCKET, Some(Access::Container)),
        (ENGINE_SOCKET, None),
    ];
    // With the endpoint, the agent of each host would see the containers of all hosts.
    let default = (!Workload::of(labels).serves_own_host()).then_some(Access::Container);
    Ok(choose(labels, label::SOCKET, &values)?.unwrap_or(default))
}

/// Same as [`socket_access`], for the kinds that need a socket of their own.
pub fn restricted_access(labels: Labels<'_>) -> Option<Access> {
    socket_access(labels)
        .ok()?
        .filter(|access| access.is_restricted())
}

/// Reads `arpanet.disposable`.
pub fn is_disposable(labels: Labels<'_>) -> Result<bool> {
    Ok(flag(labels, label::DISPOSABLE)? == Some(true))
}

/// Reads `arpanet.shareable`.
pub fn is_shareable(labels: Labels<'_>) -> Result<bool> {
    Ok(flag(labels, label::SHAREABLE)? == Some(true))
}

/// Reads `arpanet.group.replace`.
pub fn replaces_members(labels: Labels<'_>) -> Result<bool> {
    Ok(flag(labels, label::GROUP_REPLACE)? == Some(true))
}

/// Reads `arpanet.failover`.
pub fn fails_over(labels: Labels<'_>) -> Result<Option<bool>> {
    flag(labels, label::FAILOVER)
}

/// Whether its label requests failover for a container, or else the setting for restart policies can.
pub fn requests_failover(labels: Labels<'_>, settings: FailoverSettings) -> bool {
    Workload::of(labels).reason_to_stay().is_none()
        && (fails_over(labels).ok().flatten()).unwrap_or(settings.by_restart_policy)
}

/// Whether the labels of a container forbid that it is replaced while it might run. A request for failover accepts that.
pub fn forbids_second_copy(labels: Labels<'_>) -> bool {
    let stops_first = starts_first(labels) == Ok(Some(false));
    !Workload::of(labels).serves_own_host()
        && (fails_over(labels).ok().flatten()).map_or(stops_first, |fails_over| !fails_over)
}

/// Reads `arpanet.update.timeout`.
pub fn update_timeout(labels: Labels<'_>) -> Result<Option<Duration>> {
    let (name, text) = (label::UPDATE_TIMEOUT, labels.setting(label::UPDATE_TIMEOUT));
    let parsed = (!text.is_empty()).then(|| label::parse_duration(text));
    let context = format!("{text:?} is not a valid value of {name}");
    Ok(parsed.transpose().map_err(|error| error.context(context))?)
}

/// Reads `arpanet.update.monitor`.
pub fn monitor_time(labels: Labels<'_>) -> Result<Option<Duration>> {
    let (name, text) = (label::UPDATE_MONITOR, labels.setting(label::UPDATE_MONITOR));
    match label::parse_duration(text) {
        _ if text.is_empty() => Ok(None),
        Ok(time) if time <= Duration::from_secs(MAX_MONITOR_MINUTES * 60) => Ok(Some(time)),
        _ => {
            let hint = format!("use a duration from 100ms to {MAX_MONITOR_MINUTES}m, such as 30s");
            Err(Error::invalid(format!("{text:?} is not a valid value of {name}")).with_hint(hint))
        }
    }
}

/// Reads `arpanet.unhealthy`. Returns the time after which an unhealthy container is restarted.
pub fn restart_delay(labels: Labels<'_>) -> Result<Option<Duration>> {
    let (name, text) = (label::UNHEALTHY, labels.setting(label::UNHEALTHY));
    let message = || format!("{text:?} is not a valid value of {name}");
    let normal = text.to_lowercase();
    match normal
        .split_once(':')
        .map_or((&*normal, None), |(verb, time)| (verb.trim(), Some(time)))
    {
        ("" | IGNORE_HEALTH, None) => Ok(None),
        ("restart", None) => Ok(Some(RESTART_DELAY)),
        ("restart", Some(time)) => {
            let parsed = label::parse_duration(time.trim());
            Ok(Some(parsed.map_err(|error| error.context(message()))?))
        }
        _ => Err(Error::invalid(message()).with_hint("use restart, restart:10m or ignore")),
    }
}

fn validate_group(labels: Labels<'_>) -> Result<()> {
    let (name, text) = (label::GROUP, labels.setting(label::GROUP));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if text.len() <= MAX_GROUP_CHARACTERS && text.bytes().all(is_allowed) {
        return Ok(());
    }
    let error = Error::invalid(format!("{text:?} is not a valid value of {name}"));
    Err(error.with_hint(format!(
        "use one name of at most {MAX_GROUP_CHARACTERS} letters, digits, -, _ and dots"
    )))
}

/// Reads `arpanet.sticky`.
pub(crate) fn is_sticky(labels: Labels<'_>) -> Result<Option<bool>> {
    flag(labels, label::STICKY)
}

/// Reads `arpanet.protocol`, and those labels with a port in their name.
pub(crate) fn protocols(labels: Labels<'_>) -> Result<BTreeMap<Option<u16>, UrlProtocol>> {
    let values = [
        ("http", UrlProtocol::Http),
        ("h2c", UrlProtocol::H2c),
        ("https", UrlProtocol::Https),
    ];
    let read = |(name, port)| Ok((port, choose(labels, name, &values)?.unwrap_or_default()));
    labels.by_port(label::PROTOCOL).map(read).collect()
}

fn validate_urls(labels: Labels<'_>) -> Result<()> {
    let has_options = is_sticky(labels)? == Some(true) || !protocols(labels)?.is_empty();
    if has_options && !labels.requests_url() {
        let message = format!(
            "{} and {} have no effect without a URL",
            label::PROTOCOL,
            label::STICKY
        );
        return Err(Error::invalid(message).with_hint("add a URL, or remove them"));
    }
    let (name, directives) = (label::CADDY, labels.get(label::CADDY).trim());
    let (problem, hint) = if Url::all_of(labels)?.is_empty() && !directives.is_empty() {
        ("have no effect without a URL", "add a URL, or remove them")
    } else if directives.len() > MAX_DIRECTIVE_BYTES {
        (
            "exceed the limit of 32 KiB",
            "use a proxy of your own behind the URL",
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("the directives of {name} {problem}")).with_hint(hint))
}

/// Fails for the first of these labels that has an invalid value.
pub(crate) fn validate(labels: Labels<'_>) -> Result<()> {
    Workload::parse_mode(labels)?;
    socket_access(labels)?;
    is_disposable(labels)?;
    is_shareable(labels)?;
    replaces_members(labels)?;
    update_timeout(labels)?;
    monitor_time(labels)?;
    restart_delay(labels)?;
    validate_group(labels)?;
    validate_urls(labels)?;
    BackupPolicy::of(labels)?;
    fails_over(labels)?;
    starts_first(labels).map(drop)
}
