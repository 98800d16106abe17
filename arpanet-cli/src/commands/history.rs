//! `arpanet2 history`

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use arpanet_core::deployment::{Revision, ServiceSpec};
use arpanet_core::{NodeAddr, Result};

use crate::context::CommandContext;
use crate::layer_progress::short_id;
use crate::output::{printable, table};

/// Accepts `PROJECT/SERVICE`.
pub(crate) fn parse_name(text: &str) -> Result<String> {
    ServiceSpec::split_name(text).map(|_| text.to_owned())
}

pub(crate) async fn run(context: &CommandContext, service: &str) -> Result<()> {
    let client = context.client()?;
    let history = client.deployments().history(service).await?;
    let details = client.status_details().await?;
    let nodes = details.status.nodes.iter().chain(&details.stopped_nodes);
    let names = nodes.map(|it| (it.address, it.name.to_string())).collect();
    context.print(&history, |history| render(history, &names))
}

fn render(history: &[Revision], names: &BTreeMap<NodeAddr, String>) -> String {
    let rows = history.iter().enumerate().map(|(index, revision)| {
        let marker = if index == 0 { " (current)" } else { "" };
        let time = UNIX_EPOCH + Duration::from_secs(revision.deployed_at);
        let name = names.get(&revision.node).cloned();
        vec![
            format!("{}{marker}", revision.number),
            humantime::format_rfc3339_seconds(time).to_string(),
            name.unwrap_or_else(|| revision.node.to_string()),
            printable(&revision.image),
            printable(short_id(&revision.image_id)),
        ]
    });
    table(&["REVISION", "DEPLOYED", "NODE", "IMAGE", "IMAGE ID"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_the_current_revision_and_prints_the_address_of_a_removed_node() {
        let history = [(4, "0.1"), (2, "0.7")].map(|(number, node)| {
            let id = "sha256:0123456789abcdef".to_owned();
            Revision::new(
                number,
                "web:1".into(),
                id,
                number,
                node.parse().unwrap(),
                false,
            )
        });
        let names = [(history[0].node, "node1".to_owned())].into();
        let expected = [
            "REVISION     DEPLOYED              NODE   IMAGE  IMAGE ID",
            "4 (current)  1970-01-01T00:00:04Z  node1  web:1  0123456789ab",
            "2            1970-01-01T00:00:02Z  0.7    web:1  0123456789ab",
        ];
        assert_eq!(render(&history, &names), expected.join("\n"));
    }
}
