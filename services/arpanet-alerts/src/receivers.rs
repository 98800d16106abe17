//! Adds, lists, tests and removes the receivers.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_client::alerts::{Delivery, NewReceiver, Receiver};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_secrets::Secrets;

use crate::incidents::Changes;
use crate::message::Message;
use crate::sender::Snapshot;
use crate::webhook::{Webhook, invalid};

/// Followed by the name of a receiver. The secret has its URL, format and scope.
const RECEIVERS: &str = "alerts/receivers/";
const MAX_RECEIVERS: usize = 200;
const MAX_NAME_BYTES: usize = 63;

/// The alerts of a cluster, on one of its nodes.
///
/// # Errors
/// [`ErrorKind::NotFound`] for an unknown name, and those of [`Secrets::put`].
#[derive(Debug)]
pub struct Alerts {
    pub(crate) node: NodeAddr,
    pub(crate) secrets: Arc<Secrets>,
}

fn describe(name: String, webhook: Webhook, failure: Option<String>) -> Receiver {
    Receiver::new(name, webhook.format, webhook.host, webhook.scope, failure)
}

impl Alerts {
    /// The caller must also [`run`](Self::run) one of these values on each node.
    #[must_use]
    pub fn new(node: NodeAddr, secrets: Arc<Secrets>) -> Self {
        Self { node, secrets }
    }

    pub(crate) fn webhooks(&self) -> BTreeMap<String, Webhook> {
        self.secrets.list(RECEIVERS)
    }

    async fn find(&self, name: &str) -> Result<Webhook> {
        self.secrets.sync().await;
        self.webhooks().remove(name).ok_or_else(|| {
            let message = format!("there is no receiver {:?}", Error::sanitize(name));
            Error::new(ErrorKind::NotFound, message).with_hint("arpanet2 alerts lists their names")
        })
    }

    /// Returns the receivers, with the failures that the present sender has.
    #[must_use]
    pub fn list(&self, live: &[NodeAddr]) -> Vec<Receiver> {
        let mut senders = self.records().into_iter();
        let (_, mut record) = senders
            .find(|(node, _)| live.contains(node))
            .unwrap_or((self.node, Default::default()));
        Vec::from_iter(self.webhooks().into_iter().map(|(name, webhook)| {
            let failure = record.remove(&name).and_then(|progress| progress.failure);
            describe(name, webhook, failure)
        }))
    }

    /// Adds a receiver, or changes the one with its name, or without a name the one with its URL.
    ///
    /// A changed receiver keeps its format and its scope, unless the request has others.
    pub async fn add(&self, request: &NewReceiver) -> Result<Receiver> {
        let mut webhook = Webhook::new(request, None)?;
        self.secrets.sync().await;
        let all = self.webhooks();
        let same = match &request.name {
            Some(name) => all.get_key_value(name),
            None => all.iter().find(|(_, other)| other.url == webhook.url),
        };
        if let Some((_, earlier)) = same {
            webhook = Webhook::new(request, Some(earlier))?;
        }
        let same = same.map(|(name, _)| name.clone());
        let numbered = (2..).map(|number| format!("{}-{number}", webhook.format));
        let free = [webhook.format.to_string()]
            .into_iter()
            .chain(numbered)
            .find(|name| !all.contains_key(name));
        let name = request.name.clone().or(same).or(free).unwrap_or_default();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&name.len())
            || !name.bytes().all(is_allowed)
            || name.starts_with('-')
        {
            return Err(invalid(
                "the receiver's name is not valid",
                "use up to 63 letters, digits, dashes and underscores",
            ));
        } else if all.len() >= MAX_RECEIVERS && !all.contains_key(&name) {
            let message = format!("the cluster has {MAX_RECEIVERS} receivers, which is the limit");
            return Err(Error::new(ErrorKind::Exhausted, message).with_hint(
                "use one with the format json, which names the projects of each problem",
            ));
        }
        self.secrets
            .put(&format!("{RECEIVERS}{name}"), &webhook)
            .await?;
        Ok(describe(name, webhook, None))
    }

    /// Removes a receiver.
    pub async fn remove(&self, name: &str) -> Result<()> {
        self.find(name).await?;
        self.secrets.delete(&format!("{RECEIVERS}{name}")).await?;
        self.change_records(|_, record| drop(record.remove(name)))
            .await
    }

    /// Sends one message from this node.
    pub async fn test(&self, name: &str, snapshot: &Snapshot) -> Result<Delivery> {
        let message = Message::new(&snapshot.cluster, &snapshot.node_name, &Changes::default());
        let answer = self.find(name).await?.send(&message).await;
        Ok(Delivery::new(answer.is_accepted, answer.text))
    }
}
