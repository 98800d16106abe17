//! Names the data that a command gives up, and asks the operator.

use std::io::IsTerminal;

use arpanet_client::NodeClient;
use arpanet_core::backup::{Backup, RecoveryRequest, ServiceBackups};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use console::Term;
use itertools::Itertools;

use crate::commands::backups;
use crate::context::CommandContext;
use crate::output::{print_message, printable};

/// Prints an effect, and returns whether the operator accepts it. Returns `None` without a terminal.
pub(crate) fn ask(effect: &str) -> Option<bool> {
    ask_question(&format!("{effect}\nContinue?"))
}

/// Returns whether the operator answers with yes. Returns `None` without a terminal.
pub(crate) fn ask_question(question: &str) -> Option<bool> {
    let terminal = Term::stderr();
    (std::io::stdin().is_terminal() && terminal.is_term()).then(|| {
        let answer = terminal.write_str(&format!("{question} [y/N] "));
        let answer = answer.and_then(|()| terminal.read_line());
        answer.is_ok_and(|answer| ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
    })
}

/// Fails unless the operator accepts an effect. Without a terminal, no question counts as answered.
pub(crate) fn require(effect: &str) -> Result<()> {
    let refuse = |message: &str, hint| Error::new(ErrorKind::Conflict, message).with_hint(hint);
    match ask(effect) {
        Some(true) => Ok(()),
        Some(false) => Err(refuse("nothing has changed", "answer with y to continue")),
        None => {
            let message = match effect.split_once('\n') {
                Some(_) => {
                    print_message(format!("note: with this command, {effect}"));
                    "this command gives data up, so it needs a confirmation".to_owned()
                }
                None => format!("{effect}, so it needs a confirmation"),
            };
            Err(refuse(&message, "add --yes, or run it in a terminal"))
        }
    }
}

/// Same as [`require`] for an optional effect. With `--yes`, it only prints that.
pub(crate) fn require_unless(is_confirmed: bool, effect: Option<&str>) -> Result<()> {
    match effect {
        Some(effect) if is_confirmed => print_message(format!("warning: {effect}")),
        Some(effect) => require(effect)?,
        None => {}
    }
    Ok(())
}

/// Formats one line for each item of data.
fn list_data(data: &[String]) -> String {
    data.iter()
        .map(|item| format!("\n  {}", printable(item)))
        .join("")
}

/// Describes the backups that are lost with a node.
fn describe_stored(services: &[ServiceBackups], node: NodeAddr, name: &str) -> Option<String> {
    let stored = backups::stored_on(services, node);
    let title = format!("these services lose the backups that {name} stores, and keep all others:");
    (!stored.is_empty()).then(|| title + &list_data(&stored))
}

/// Describes what a plan of restores does not show: all data of a node, and the backups that it stores.
pub(crate) async fn describe_rest(
    client: &NodeClient,
    node: NodeAddr,
    name: &str,
) -> Result<Vec<String>> {
    let data = client.applications().await?.data.remove(&node);
    let services = client.backups().list().await?.services;
    let own = data.map(|data| format!("this data stays on that host:{}", list_data(&data)));
    Ok(own
        .into_iter()
        .chain(describe_stored(&services, node, name))
        .collect())
}

/// Describes the data that the cluster gives up with a node. Returns `None` if there is none.
pub(crate) async fn describe_data(
    client: &NodeClient,
    node: NodeAddr,
    name: &str,
) -> Result<Option<String>> {
    let data = client.applications().await?.data.remove(&node);
    let services = backups::known_services(client).await?;
    let own = data.map(|data| format!(
        "the cluster gives up the data of {name}. It stays on that host, and new containers wait until you restore or decline it, unless they have the label arpanet.group.replace:{}",
        list_data(&data)
    ));
    let plan = client
        .backups()
        .recover(&RecoveryRequest::new(node).dry_run(true))
        .await;
    let describe = |backup: Backup| format!("{} (from {})", backup.service, backups::age(&backup));
    let restorable = plan
        .unwrap_or_default()
        .into_iter()
        .filter_map(|step| step.backup);
    let restorable = Vec::from_iter(restorable.map(describe));
    let title = format!("arpanet2 forget {node} --restore brings these backups back:");
    let restorable = (!restorable.is_empty()).then(|| title + &list_data(&restorable));
    let mut parts = own
        .into_iter()
        .chain(restorable)
        .chain(describe_stored(&services, node, name));
    Ok(Some(parts.join("\n")).filter(|text| !text.is_empty()))
}

/// Names the data that a node had on its previous host. Neither a backup nor a replacement of the node brings it along.
pub(crate) async fn warn_about_missing_data(context: &CommandContext) {
    match async { context.client()?.missing_data().await }.await {
        Ok(data) if data.is_empty() => {}
        Ok(data) => print_message(format!(
            "warning: this host lacks data that the node had, so new containers wait for it:{}\n\
            hint: arpanet2 status shows how to restore or decline it",
            list_data(&data)
        )),
        Err(error) => print_message(format!(
            "warning: the data of the node was not checked: {error}"
        )),
    }
}
