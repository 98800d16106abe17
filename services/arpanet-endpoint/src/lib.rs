#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

// `docs/contributing/architecture/services.md` explains these layers, and `tests/layers.rs` has their order.
mod api;
mod cleanup;

#[doc(hidden)]
pub mod data;
mod deployments;

mod endpoint;

mod files;
mod images;
mod inventory;
mod keepers;

mod networks;
mod old_formats;
mod peers;
mod services;
mod transport;
mod volumes;

use arpanet_model::{decisions, docker, error, model};

pub use self::cleanup::{remove_keepers, remove_proxy_replicas, stop_containers_with_data};
#[doc(hidden)]
pub use self::decisions::moves::example::ExampleCluster;
pub use self::decisions::placement;
#[doc(hidden)]
pub use self::deployments::activity::ContainerUsage;
pub use self::endpoint::Endpoint;
pub use self::inventory::applications::observe_applications;
pub use self::model::Access;
#[doc(hidden)]
pub use self::model::Url;
#[doc(hidden)]
pub use self::services::requests::RequestCounts;
pub use self::transport::{BackupCatalog, EndpointConfig, EngineHost, UrlProxy};
pub use self::volumes::archive::VolumeExport;

/// The entry points of the fuzz targets.
#[cfg(any(test, fuzzing))]
pub mod fuzzing {
    pub use crate::files::fuzzing::file_bundles;
    pub use crate::images::fuzzing::image_archives;
    pub use crate::volumes::content::fuzzing::volume_archives;
}
