//! Configures containers by Docker labels and environment variables.
//!
//! | label | meaning | example |
//! | --- | --- | --- |
//! | `arpanet.net` | networks in which the container gets any free address: CIDRs or network names | `10.1.0.0/16,shop` |
//! | `arpanet.ip` | fixed addresses; the prefix is optional if `arpanet.net` contains the network | `10.1.0.5/16` |
//! | `arpanet.service` | name of the provided service | `web` |
//! | `arpanet.port` | port of the service | `80` |
//! | `arpanet.tags` | tags of the instance | `v2,blue` |
//! | `arpanet.check` | health check: `http:/PATH`, `http:PORT/PATH`, `tcp`, `tcp:PORT` or `cmd:COMMAND` | `http:/health` |
//! | `arpanet.check.interval`, `arpanet.check.timeout` | interval and time limit of the check; defaults: 10 s and 3 s | `500ms`, `5s`, `1m30s` |
//! | `arpanet.check.rise`, `arpanet.check.fall` | consecutive passes or failures that change the status; defaults: 1 and 3 | `2` |
//! | `arpanet.check.start` | time after the start in which failures are ignored; default: 30 s | `2m` |
//! | `arpanet.leader` | check that only the [leader](crate::leadership) of the container's `arpanet.group` passes | `http:8008/primary` |
//! | `arpanet.ingress` | ports that all nodes forward to the container: `[PUBLIC:]PORT[/udp]`, or `ports` for the published ones | `8080:80,53/udp` |
//! | `arpanet.ingress.prefer` | `local` keeps connections on a node that has a passing instance; default: `any` | `local` |
//! | `arpanet.plugin` | makes the container a plugin with this node's address in that block | `241` |
//!
//! The environment variable `WEAVE_CIDR` has the same format as in Weave: `10.1.0.5/16`, `ip:10.1.0.5/16` or
//! `net:10.1.0.0/16`, separated by spaces. `net:default` selects the network named `default`, and `none` disables
//! networking.
//!
//! These settings grant privileges. Runtimes therefore accept them only from the user who starts the container, never
//! from its image.

mod parser;
mod unknown;
mod values;

pub use self::parser::{LabelConfig, parse};
pub use self::values::{parse_duration, parse_port};

/// Networks with any free address.
pub const NET: &str = "arpanet.net";
/// Fixed addresses.
pub const IP: &str = "arpanet.ip";
/// Name of the service.
pub const SERVICE: &str = "arpanet.service";
/// Port of the service.
pub const PORT: &str = "arpanet.port";
/// Tags of the instance.
pub const TAGS: &str = "arpanet.tags";
/// The health check.
pub const CHECK: &str = "arpanet.check";
/// Interval of the check.
pub const CHECK_INTERVAL: &str = "arpanet.check.interval";
/// Time limit of the check.
pub const CHECK_TIMEOUT: &str = "arpanet.check.timeout";
/// Consecutive passes until the check passes.
pub const CHECK_RISE: &str = "arpanet.check.rise";
/// Consecutive failures until the check fails.
pub const CHECK_FALL: &str = "arpanet.check.fall";
/// Time after the start in which failures are ignored.
pub const CHECK_START: &str = "arpanet.check.start";
/// The check that only the [leader](crate::leadership) of the container's [`GROUP`] passes, in the syntax of [`CHECK`].
pub const LEADER: &str = crate::conventions::LEADER_LABEL;
/// The plugin subnet.
pub const PLUGIN: &str = "arpanet.plugin";
/// The public ports of a container. As a label of a node: the addresses at which it accepts them.
pub const INGRESS: &str = crate::ingress::LABEL;
/// Whether nodes prefer their `local` instances for the public ports, or use `any`.
pub const INGRESS_PREFER: &str = "arpanet.ingress.prefer";
/// The nodes on which the cluster endpoint may create the container.
pub const NODE: &str = "arpanet.node";
/// The node on which the cluster endpoint opens the container's published ports, instead of the home node of its project.
pub const HOME: &str = "arpanet.home";
/// Whether a container of the cluster endpoint gets the Docker socket of the `cluster`, that of its `engine`, or a restricted one:
/// `read-only` or `logs`.
pub const SOCKET: &str = "arpanet.socket";
/// Whether the container's anonymous volumes can be lost, as for a cache: `true` or `false`.
pub const DISPOSABLE: &str = "arpanet.disposable";
/// Whether Compose's replacement of the container through the cluster endpoint is `start-first` or `stop-first`.
pub const UPDATE: &str = "arpanet.update";
/// The time in which a container that starts first must become ready.
pub const UPDATE_TIMEOUT: &str = "arpanet.update.timeout";
/// The time for which a deploy watches a new container. A crash within that time fails the deploy.
pub const UPDATE_MONITOR: &str = "arpanet.update.monitor";
/// Whether containers of different versions may use the container's volumes at the same time, as for uploads: `true` or `false`.
pub const SHAREABLE: &str = "arpanet.shareable";
/// Whether the container starts on another node when its host is down: `true` or `false`.
pub const FAILOVER: &str = "arpanet.failover";
/// The containers of a project with the same value run on different nodes, and are replaced one at a time.
pub const GROUP: &str = crate::conventions::GROUP_LABEL;
/// Whether a missing member of a [`GROUP`] is created again without its data, while the other members work: `true` or `false`.
pub const GROUP_REPLACE: &str = "arpanet.group.replace";
/// Whether the cluster endpoint restarts the container if it stays unhealthy: `ignore`, `restart` or `restart:DURATION`.
pub const UNHEALTHY: &str = "arpanet.unhealthy";
/// Whether the cluster endpoint runs the container once (`replicated`), or once on each node that fits [`NODE`] (`global`).
pub const MODE: &str = "arpanet.mode";
/// The URLs at which the cluster's proxy serves the container, separated by commas or spaces. `arpanet.url.9001` has those of the port 9001.
pub const URL: &str = "arpanet.url";
/// The protocol by which the proxy connects to the container: `http`, `h2c` or `https`. It takes the same suffix as [`URL`].
pub const PROTOCOL: &str = "arpanet.protocol";
/// Whether the proxy keeps each browser on one replica by a cookie: `true` or `false`.
pub const STICKY: &str = "arpanet.sticky";
/// Further directives of Caddy for the container's URLs, as in a Caddyfile. They can read the keys of all certificates.
pub const CADDY: &str = "arpanet.caddy";
/// When the container's data is backed up: `hourly`, `daily`, `daily 03:00` in UTC, or an interval such as `15m`.
pub const BACKUP: &str = "arpanet.backup";
/// The longest time for which a backup pauses the writers of that data. The default is 10 s.
pub const BACKUP_PAUSE: &str = "arpanet.backup.pause";
/// The backups that stay, such as `last=3, hourly=24, daily=7, weekly=4, monthly=6`.
pub const BACKUP_KEEP: &str = "arpanet.backup.keep";
/// A shell command in the container whose output is the backup, in place of its files.
pub const BACKUP_DUMP: &str = "arpanet.backup.dump";
/// A shell command in the container that reads the output of [`BACKUP_DUMP`] into new volumes.
pub const BACKUP_LOAD: &str = "arpanet.backup.load";
/// The paths in the container that backups omit, with commas between them.
pub const BACKUP_EXCLUDE: &str = "arpanet.backup.exclude";
/// The start of the labels of [jobs](crate::job). `arpanet.job.NAME` has a line of a crontab, and takes the suffixes `.timezone` and `.timeout`.
pub const JOB_PREFIX: &str = "arpanet.job.";
/// With `true`, marks a replica of the cluster's proxy, which can connect to the containers behind all [URLs](crate::ingress::URL_ADDRESSES).
pub const PROXY: &str = "arpanet.proxy";
/// Marks a container of a [service that `apply` has created](crate::Deployments::apply). The value identifies its image and settings.
pub const REVISION: &str = "arpanet.revision";
/// The addresses that the predecessors of a container have had, with prefix lengths and commas. The cluster endpoint writes this label.
pub const FORMER_ADDRESSES: &str = "arpanet.placement.addresses";
/// The run of a container that is [marked as ready](crate::cluster::Plumbing::mark_ready).
pub(crate) const READY: &str = "arpanet.ready";
/// Marks a *keeper*: an idle container with which the cluster endpoint protects images and volumes from a prune. Runtimes ignore it.
pub const KEEPER: &str = "arpanet2.keeper";
/// The start of the name of each [keeper](KEEPER). An image can give a container the label, but not the name.
pub const KEEPER_PREFIX: &str = "arpanet2-keeper-";
/// The labels by which users configure the cluster endpoint.
const FOR_ENDPOINT: [&str; 23] = [
    BACKUP,
    BACKUP_PAUSE,
    BACKUP_KEEP,
    BACKUP_DUMP,
    BACKUP_LOAD,
    BACKUP_EXCLUDE,
    URL,
    PROTOCOL,
    STICKY,
    CADDY,
    MODE,
    GROUP,
    GROUP_REPLACE,
    UNHEALTHY,
    NODE,
    HOME,
    SOCKET,
    DISPOSABLE,
    UPDATE,
    UPDATE_TIMEOUT,
    UPDATE_MONITOR,
    SHAREABLE,
    FAILOVER,
];
/// The reason for the container's node. The cluster endpoint writes this label, and others whose names start with it.
pub const PLACEMENT: &str = "arpanet.placement";
/// A value that differs for each container that the cluster endpoint creates.
#[doc(hidden)]
pub const PLACEMENT_ID: &str = "arpanet.placement.id";
/// The [ports of a container on its home node](crate::port::home::HomePorts).
pub const PUBLISHED: &str = "arpanet.placement.published";
/// The [URLs of a container with their port](crate::ingress::UrlBinding). The cluster endpoint derives this label from [`URL`].
pub const URLS: &str = "arpanet.placement.urls";
/// The service of the same project whose ports a container shares, because it replaces that service. The cluster endpoint writes this label.
pub const PORTS_OF: &str = "arpanet.placement.ports-of";
/// The item of [`INGRESS`] that stands for the container's published ports.
pub const ALL_PUBLISHED_PORTS: &str = "ports";
/// Environment variable with Weave's network settings. It has no effect on a container with the label [`REVISION`].
pub const WEAVE_CIDR: &str = "WEAVE_CIDR";

/// The labels that [`parse`] uses, without those of ingress and [`LEADER`]. [`is_parsed`] covers all.
pub const ALL: [&str; 12] = [
    NET,
    IP,
    SERVICE,
    PORT,
    TAGS,
    CHECK,
    CHECK_INTERVAL,
    CHECK_TIMEOUT,
    CHECK_RISE,
    CHECK_FALL,
    CHECK_START,
    PLUGIN,
];

/// Iterates over all labels that [`parse`] uses.
pub(crate) fn parsed_labels() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().chain([INGRESS, INGRESS_PREFER, LEADER])
}

/// Whether [`parse`] uses a label.
#[must_use]
pub fn is_parsed(name: &str) -> bool {
    parsed_labels().any(|label| label == name)
}

/// Splits a label such as `arpanet.url.9001` into its name and its port. Only [`URL`] and [`PROTOCOL`] take a port.
#[doc(hidden)]
#[must_use]
pub fn split_port(label: &str) -> (&str, Option<u16>) {
    let is_port = |text: &str| text.starts_with(|digit| ('1'..='9').contains(&digit));
    if let Some((name @ (URL | PROTOCOL), suffix)) = label.rsplit_once('.')
        && is_port(suffix)
        && let Ok(port) = suffix.parse()
    {
        return (name, Some(port));
    }
    (label, None)
}

/// Whether a label belongs to the cluster endpoint. It has no meaning for a runtime.
#[must_use]
pub fn is_for_endpoint(name: &str) -> bool {
    FOR_ENDPOINT.contains(&split_port(name).0)
        || name == REVISION
        || name.starts_with(JOB_PREFIX)
        || (name.starts_with(PLACEMENT)
            && ![PUBLISHED, FORMER_ADDRESSES, PORTS_OF, URLS].contains(&name))
}

/// Whether a label configures the cluster logic, or seems to be meant for that. A runtime drops it if it [is inherited](is_inherited).
#[doc(hidden)]
#[must_use]
pub fn is_for_runtime(name: &str) -> bool {
    (name.starts_with(unknown::PREFIX) && !is_for_endpoint(name)) || unknown::find(name).is_some()
}

/// Whether a container has a label only because its image has it, with the value `in_image`.
///
/// An engine cannot omit such a label, so the cluster endpoint overrides it with an empty value.
#[doc(hidden)]
#[must_use]
pub fn is_inherited(value: &str, in_image: Option<&str>) -> bool {
    in_image.is_some_and(|in_image| value == in_image || value.is_empty())
}

#[cfg(test)]
mod tests;
