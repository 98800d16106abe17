//! DNS settings of containers that are attached by labels.
//!
//! At each start of a container, the engine writes a file and mounts it as `/etc/resolv.conf`. This module changes the file in
//! place, because a new file would not be the mounted one. The original lines are kept in comments, so that they can be
//! restored.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use arpanet_core::blocking::run_blocking;
use arpanet_core::runtime::ResolverConfig;
use arpanet_core::{ContainerName, ErrorKind, Result};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use bollard::models::ContainerInspectResponse;

use crate::driver_endpoints::{has_custom_dns, has_embedded_dns};
use crate::engine_process::local_path;
use crate::error::{backend_error, file_error, if_found};
use crate::inventory::ContainerInventory;

/// First line of a changed file.
const HEADER: &str =
    "# arpanet2: this container uses the cluster's DNS servers. The original file:";

/// Prefix of the original lines in a changed file.
const ORIGINAL_LINE_PREFIX: &str = "#: ";

pub(crate) fn is_running(inspected: &ContainerInspectResponse) -> bool {
    let state = inspected.state.as_ref();
    state.is_some_and(|state| state.running == Some(true) && state.restarting != Some(true))
}

/// Returns the file that the engine has written. For a container that mounts another file, the engine reports that file instead.
fn generated_file(inspected: &ContainerInspectResponse) -> Option<PathBuf> {
    let mut mounts = inspected.mounts.iter().flatten();
    let is_replaced = mounts.any(|mount| mount.destination.as_deref() == Some("/etc/resolv.conf"));
    let file = inspected.resolv_conf_path.as_ref();
    file.filter(|file| !file.is_empty() && !is_replaced)
        .map(PathBuf::from)
}

/// Changes the name servers of a running container, or restores the engine's if `resolver` is `None`. Returns whether the
/// container uses `resolver`.
pub(crate) async fn set(
    inventory: &ContainerInventory,
    name: &ContainerName,
    resolver: Option<ResolverConfig>,
) -> Result<bool> {
    let inspected = inventory.watched_or_inspect(name).await?;
    if !is_running(&inspected) {
        let message = format!("the container {name} is not running");
        return Err(backend_error(ErrorKind::Unavailable, message));
    }
    let keeps_servers = has_embedded_dns(&inspected) || has_custom_dns(&inspected);
    let Some(file) = generated_file(&inspected).filter(|_| !keeps_servers) else {
        return Ok(false);
    };
    let socket = inventory.client.socket().to_owned();
    let domains = (inspected.host_config.as_ref())
        .and_then(|config| config.dns_search.clone())
        .unwrap_or_default();
    run_blocking(move || update_file(&local_path(&socket, &file), resolver.as_ref(), &domains))
        .await
}

/// Updates the file. Returns whether it has the servers of `resolver`.
fn update_file(
    file: &Path,
    resolver: Option<&ResolverConfig>,
    creator_domains: &[String],
) -> Result<bool> {
    let text = match input::read_to_string(file, MAX_SETTINGS_BYTES) {
        Ok(text) => text,
        // The files of the engine are not visible here, for example because it runs in a virtual machine.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(file_error(file, "read", error)),
    };
    let original = original_text(&text);
    let updated = match resolver {
        Some(resolver) => resolv_conf_for(&original, resolver, creator_domains),
        None => original,
    };
    if updated != text {
        overwrite(file, &updated).map_err(|error| file_error(file, "written", error))?;
    }
    Ok(resolver.is_some())
}

/// Restores the original files of all running containers.
pub(crate) async fn restore_all(inventory: &ContainerInventory) -> Result<()> {
    let mut results = Vec::new();
    for container in inventory.client.list_containers().await? {
        results.push(restore(inventory, &container.id.unwrap_or_default()).await);
    }
    results.into_iter().collect()
}

async fn restore(inventory: &ContainerInventory, id: &str) -> Result<()> {
    // The engine writes a new file when it starts a stopped container.
    if let Some(inspected) = if_found(inventory.client.inspect_container(id).await)?
        && is_running(&inspected)
        && let Some(file) = inspected.resolv_conf_path.as_ref()
        && let file = &local_path(inventory.client.socket(), file.as_ref())
        && let Ok(text) = input::read_to_string(file, MAX_SETTINGS_BYTES)
        && text.starts_with(HEADER)
    {
        overwrite(file, &original_text(&text))
            .map_err(|error| file_error(file, "written", error))?;
    }
    Ok(())
}

/// Overwrites the file with one call before it is truncated. Concurrent readers see complete lines, because the changed text is
/// longer than the original.
fn overwrite(file: &Path, text: &str) -> io::Result<()> {
    let mut opened =
        arpanet_util::sandbox::with_host_mounts(|| OpenOptions::new().write(true).open(file))?;
    opened.write_all(text.as_bytes())?;
    opened.set_len(text.len() as u64)
}

/// Returns the text that the engine wrote, also from a changed file.
fn original_text(text: &str) -> String {
    let Some(changed) = text.strip_prefix(HEADER) else {
        return text.to_owned();
    };
    let original = changed
        .lines()
        .filter_map(|line| line.strip_prefix(ORIGINAL_LINE_PREFIX));
    original.map(|line| format!("{line}\n")).collect()
}

/// Creates a file with the servers of `resolver` only, because some C libraries query all servers at once and use the first
/// response.
///
/// Search domains of the creator come before those of `resolver`, and those of the host come last.
fn resolv_conf_for(
    original: &str,
    resolver: &ResolverConfig,
    creator_domains: &[String],
) -> String {
    let mut search: Vec<&str> = Vec::new();
    let mut other_lines = Vec::new();
    for line in original.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => {}
            // The last `search` or `domain` line takes effect.
            Some("search" | "domain") => search = words.collect(),
            Some(first) if !first.starts_with(['#', ';']) => other_lines.push(line),
            _ => {}
        }
    }
    let cluster_domains = resolver.search.iter().map(String::as_str);
    let mut domains: Vec<&str> = match creator_domains {
        [] => cluster_domains.chain(search).collect(),
        // Docker's value for a container without search domains.
        [none] if none == "." => Vec::new(),
        _ => search.into_iter().chain(cluster_domains).collect(),
    };
    let mut unique = std::collections::BTreeSet::new();
    domains.retain(|domain| unique.insert(*domain));
    let mut text = format!("{HEADER}\n");
    for line in original.lines() {
        text.extend([ORIGINAL_LINE_PREFIX, line, "\n"]);
    }
    if !domains.is_empty() {
        text.extend(["search ", &domains.join(" "), "\n"]);
    }
    for server in &resolver.servers {
        text.push_str(&format!("nameserver {server}\n"));
    }
    for line in other_lines {
        text.extend([line, "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const ORIGINAL: &str = "# Generated by the engine.\nsearch lan example.com\nnameserver 192.168.8.1\nnameserver 8.8.8.8\noptions ndots:0\n";

    fn cluster_resolver() -> ResolverConfig {
        ResolverConfig::new([[169, 254, 1, 1].into()]).search("service.consul")
    }

    /// Returns all lines except comments.
    fn effective_lines(text: &str) -> Vec<&str> {
        text.lines().filter(|line| !line.starts_with('#')).collect()
    }

    #[test]
    fn replaces_the_name_servers_and_keeps_other_options() {
        let with_domains = |creator_domains: &[&str]| {
            let creator_domains: Vec<String> = creator_domains
                .iter()
                .map(|name| (*name).to_owned())
                .collect();
            super::resolv_conf_for(ORIGINAL, &cluster_resolver(), &creator_domains)
        };
        let servers = ["nameserver 169.254.1.1", "options ndots:0"];
        assert_eq!(
            effective_lines(&with_domains(&[])),
            [&["search service.consul lan example.com"][..], &servers].concat()
        );
        assert_eq!(
            effective_lines(&with_domains(&["lan", "example.com"])),
            [&["search lan example.com service.consul"][..], &servers].concat()
        );
        assert_eq!(effective_lines(&with_domains(&["."])), servers);
        let bare = super::resolv_conf_for("nameserver 127.0.0.11\n", &ResolverConfig::new([]), &[]);
        assert_eq!(effective_lines(&bare), [""; 0]);
    }

    #[test]
    fn restores_the_original_text_after_repeated_updates() {
        let once = resolv_conf_for(ORIGINAL, &cluster_resolver(), &[]);
        assert_eq!(original_text(&once), ORIGINAL);
        assert_eq!(
            resolv_conf_for(&original_text(&once), &cluster_resolver(), &[]),
            once
        );
        assert!(once.len() > ORIGINAL.len());
        assert_eq!(original_text(ORIGINAL), ORIGINAL);
    }

    #[test]
    fn changes_the_bound_file_in_place() {
        let directory = tempfile::tempdir().unwrap();
        let (file, bound) = (
            directory.path().join("resolv.conf"),
            directory.path().join("b"),
        );
        fs::write(&file, ORIGINAL).unwrap();
        fs::hard_link(&file, &bound).unwrap();
        overwrite(&file, &resolv_conf_for(ORIGINAL, &cluster_resolver(), &[])).unwrap();
        assert!(fs::read_to_string(&bound).unwrap().contains("169.254.1.1"));
        overwrite(&file, ORIGINAL).unwrap();
        assert_eq!(fs::read_to_string(&bound).unwrap(), ORIGINAL);
    }
}
