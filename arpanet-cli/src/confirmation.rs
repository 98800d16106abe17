//! Names the data that a command gives up, and asks the operator.

use std::io::IsTerminal;

use arpanet_client::NodeClient;
use arpanet_core::NodeAddr;
use console::Term;
use itertools::Itertools;

use crate::applications;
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

/// Formats one line for each item of data.
fn list_data(data: &[String]) -> String {
    data.iter()
        .map(|item| format!("\n  {}", printable(item)))
        .join("")
}

/// Describes the data that the cluster gives up with a node. Returns `None` if there is none, or the agent does not know it.
pub(crate) async fn describe_data(
    client: &NodeClient,
    node: NodeAddr,
    name: &str,
) -> Option<String> {
    let data = applications::fetch(client).await.ok()?.data.remove(&node);
    let services = client.backups().list().await.unwrap_or_default().services;
    let own = data.map(|data| format!(
        "the cluster gives up the data of {name}. It stays on that host, but new containers on other hosts start without it:{}",
        list_data(&data)
    ));
    let restorable = Vec::from_iter(
        services
            .iter()
            .filter(|service| service.node == Some(node) && service.schedule.is_some())
            .filter_map(|service| {
                let latest = service
                    .backups
                    .iter()
                    .find(|backup| backup.node != Some(node))?;
                Some(format!(
                    "arpanet2 backups restore {} (from {})",
                    service.name,
                    backups::age(latest)
                ))
            }),
    );
    let stored = backups::stored_on(&services, node);
    let lists = [
        (
            "services with a backup on another host wait for its restore instead:".to_owned(),
            restorable,
        ),
        (
            format!("these services lose the backups that {name} stores, and keep all others:"),
            stored,
        ),
    ];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    let mut parts = own
        .into_iter()
        .chain(lists.map(|(title, items)| title + &list_data(&items)));
    Some(parts.join("\n")).filter(|text| !text.is_empty())
}

/// Names the data that a node had on its previous host. Neither a backup nor a replacement of the node brings it along.
pub(crate) async fn warn_about_missing_data(context: &CommandContext) {
    match async { context.client()?.missing_data().await }.await {
        Ok(data) if data.is_empty() => {}
        Ok(data) => print_message(format!(
            "warning: this host lacks data that the node had, so new containers start without it:{}\n\
            hint: before you deploy again, restore it on this host from a backup of the application",
            list_data(&data)
        )),
        Err(error) => print_message(format!(
            "warning: the data of the node was not checked: {error}"
        )),
    }
}
