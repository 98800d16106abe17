//! A seed with a simple admission policy, on loopback.
#![allow(unreachable_pub)]

pub mod proxy;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use arpanet_core::admission::{Admission, AdmissionPolicy, Membership, NodeInfo, Password, Seed};
use arpanet_core::roster::{Role, Roster, RosterEntry};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_join::{JoinAdmission, JoinConfig, KdfParams, NodeIdentity};
use async_trait::async_trait;

pub const PASSWORD: &str = "Apples";

/// Admits the first node that requests an address or a name.
#[derive(Debug)]
pub struct TestPolicy(pub Mutex<Roster>);

#[async_trait]
impl AdmissionPolicy for TestPolicy {
    async fn admit(&self, joining_node: RosterEntry, replace: bool) -> Result<Roster> {
        let mut roster = self.0.lock().unwrap();
        let taken = |holder: &RosterEntry, resource: String| {
            Error::new(
                ErrorKind::AlreadyExists,
                format!("{resource} is taken by {}", holder.name),
            )
            .with_hint("choose another")
        };
        if let Some(holder) = roster.holder(joining_node.node)
            && holder.public_key != joining_node.public_key
            && !replace
        {
            return Err(taken(holder, joining_node.node.to_string()));
        }
        if let Some(holder) = roster.by_name(&joining_node.name)
            && holder.node != joining_node.node
        {
            return Err(taken(holder, format!("the name {}", joining_node.name)));
        }
        let mut joining_node = joining_node;
        if replace {
            joining_node.generation = roster
                .entry(joining_node.node)
                .map_or(1, |entry| entry.generation + 1);
        }
        roster.merge(joining_node);
        Ok(roster.clone())
    }
}

pub fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

pub fn config() -> JoinConfig {
    JoinConfig::default()
        .listen("127.0.0.1:0".parse().unwrap())
        .udp_port(40000)
        .kdf(KdfParams::new(8 * 1024, 1, 1).unwrap())
}

pub fn admission() -> JoinAdmission {
    admission_with(config())
}

pub fn admission_with(config: JoinConfig) -> JoinAdmission {
    JoinAdmission::new(config, NodeIdentity::generate().unwrap())
}

pub fn info(node: &str, name: &str, role: Role) -> NodeInfo {
    NodeInfo::new(node.parse().unwrap(), name.parse().unwrap(), role)
}

/// Joins with the correct password.
pub async fn join(admission: &JoinAdmission, node: &NodeInfo, seed: Seed) -> Result<Membership> {
    admission.join(&password(PASSWORD), node, seed, false).await
}

/// Admits other nodes with a new policy, and returns it.
pub async fn serve(admission: &JoinAdmission, membership: &Membership) -> Result<Arc<TestPolicy>> {
    let policy = Arc::new(TestPolicy(Mutex::new(membership.roster.clone())));
    admission.serve(membership, policy.clone()).await?;
    Ok(policy)
}

/// A node that has created a cluster and admits others.
pub struct TestSeed {
    pub admission: JoinAdmission,
    pub membership: Membership,
    pub policy: Arc<TestPolicy>,
}

impl TestSeed {
    pub async fn new() -> Self {
        let admission = admission();
        let node = info("0.1", "one", Role::Boot);
        let membership = admission
            .create_cluster(&password(PASSWORD), &node)
            .await
            .unwrap();
        let policy = serve(&admission, &membership).await.unwrap();
        Self {
            admission,
            membership,
            policy,
        }
    }

    pub fn endpoint(&self) -> SocketAddr {
        self.admission.local_addr().unwrap()
    }

    pub fn seed(&self) -> Seed {
        Seed::new("0.1".parse().unwrap(), self.endpoint())
    }

    /// Joins a new node with this password.
    pub async fn join(&self, node: &str, name: &str, secret: &str) -> Result<Membership> {
        let node = info(node, name, Role::Client);
        admission()
            .join(&password(secret), &node, self.seed(), false)
            .await
    }
}
