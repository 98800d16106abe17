//! `arpanet2 label NODE KEY=VALUE KEY-`

use std::collections::BTreeMap;

use arpanet_core::Result;
use arpanet_core::roster::NodeRef;
use clap::Args;
use itertools::Itertools;

use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::node_lookup;
use crate::output::printable;

#[derive(Debug, Args)]
pub(crate) struct LabelArgs {
    /// The name or the address of the node
    node: NodeRef,
    /// KEY=VALUE sets a label, and KEY- removes it
    #[arg(required = true, value_name = "LABEL", value_parser = parse_change)]
    changes: Vec<(String, Option<String>)>,
}

fn parse_change(text: &str) -> Result<(String, Option<String>)> {
    match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) => Ok((key.to_owned(), Some(value.to_owned()))),
        (None, Some(key)) => Ok((key.to_owned(), None)),
        (None, None) => Err(usage_error(
            format!("{text:?} is neither KEY=VALUE nor KEY-"),
            "zone=a sets the label zone, and zone- removes it",
        )),
    }
}

pub(crate) async fn run(context: &CommandContext, args: LabelArgs) -> Result<()> {
    let node = node_lookup::resolve(context, &args.node).await?;
    let changes = args.changes.into_iter().collect();
    let labels = context.client()?.update_labels(node, &changes).await?;
    context.print(&labels, |labels| render(labels, "\n"))
}

/// Formats labels as `KEY=VALUE`.
pub(super) fn render(labels: &BTreeMap<String, String>, separator: &str) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.map(|pair| printable(&pair)).join(separator)
}
