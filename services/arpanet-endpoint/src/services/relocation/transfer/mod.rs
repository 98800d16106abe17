//! Moves containers with their volumes, so that a power cut at any moment leaves one usable copy.
//!
//! 1. The [`source`] stores its intent, and publishes a [`Transfer`]. Endpoints then refuse the volumes and the containers.
//! 2. Both nodes protect their part from prunes. While the containers run, the source sends each volume in [`passes`] to a [`staging`]
//!    volume of the [`target`]. Then it stops the containers, and sends a last pass. The target verifies each pass, and syncs it.
//! 3. The source commits. Until then, each failure starts its containers again. From then on, it waits for the target's answer.
//! 4. The target installs the volumes, creates the containers, and publishes the same [`Transfer`] as a receipt. Without a receipt,
//!    it can still undo everything, and refuse.
//! 5. The target starts its containers, and the source deletes its own and its volumes.
//!
//! The routes are below `/arpanet2/relocation`, in this order: `disk` returns the free space and the sizes of the volumes, `transfer` runs the source,
//! and `reserve`, `passes` and `install` run the steps of the target. The source repeats `install` until it has an answer. With `ended`, the target asks
//! whether the source has dropped its intent, and then removes its receipt. `transfer` and `passes` respond with the lines of JSON of `transport/reports.rs`.

pub(crate) mod arrivals;
mod passes;
pub(crate) mod source;
pub(crate) mod staging;
pub(crate) mod target;
pub(crate) mod whole_copy;

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use crate::docker::{ContainerIdBuf, ContainerNameBuf, Volume};
use crate::error::{Error, Result};
use crate::inventory::{Inventories, StoredState};
use crate::model::{Disk, Transfer};
use crate::services::recipe::Arrival;
use crate::transport::{Body, Streamed, peer_requests};

peer_requests! {
    /// Returns the free space for volumes, and the sizes of these ones.
    POST "relocation/disk" since BASE: MeasureDisk(volume: Vec<String>) -> Disk;
    /// Makes the source move the containers with these ids, which must be all users of their volumes. It reports [`Started`].
    POST "relocation/transfer" since BASE: BeginTransfer(node: NodeAddr, container: Vec<ContainerIdBuf>) -> Streamed;
    /// Makes the target create the staging volumes, and keep them with the images and networks.
    POST "relocation/reserve" since BASE: Reserve(; reservation: Reservation) -> ();
    /// Gives the target the passes of the volumes of a `node`, which have `bytes` together. The volumes take turns, and it reports the end of each pass.
    POST "relocation/passes" since OPERATIONS: ReceivePasses(id: String, node: NodeAddr, volume: Vec<String>, bytes: u64, passes: Body) -> Streamed;
    /// The commit of the source. The error in the reply is a refusal, after which the target has nothing of the transfer.
    POST "relocation/install" since BASE: Install(cancel: bool; shipment: Shipment) -> Result<Started, String>;
    /// Returns whether the source no longer has its intent.
    POST "relocation/ended" since BASE: HasEnded(id: String) -> bool;
}

/// The name of each successor that should run, with its id, or else why it has not started.
pub(crate) type Started = Vec<(ContainerNameBuf, Result<ContainerIdBuf, String>)>;

/// Everything that the target creates.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Shipment {
    transfer: Transfer,
    /// As the source's engine has described them. This includes those of a file server, which are not copied.
    volumes: Vec<Volume>,
    /// For each container of the transfer, the request for its successor, and whether that should run.
    containers: Vec<(Arrival, bool)>,
}

/// What the target must keep until it has the containers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    transfer: Transfer,
    /// The ids of the images on the target.
    images: BTreeSet<String>,
    networks: BTreeSet<String>,
}

/// Returns the error for a copy that has failed its verification.
fn mismatch(volume: &str, target: &str) -> Error {
    Error::conflict(format!("the copy of the volume {volume} on {target} differs from it"))
        .with_hint("stop other programs that write to the volume; both file systems must store the same attributes")
}

/// Ends the publication of a transfer by this node: that of its intent, or that of its receipt.
async fn withdraw(inventories: &Inventories, transfer: &Transfer) -> Result<()> {
    let remove = |state: &mut StoredState| state.transfers.retain(|other| other != transfer);
    inventories.change(remove).await
}
