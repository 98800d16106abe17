//! The decisions about containers, as functions without I/O. The [services](crate::services) collect the facts, and apply the results.
//!
//! | question | answer |
//! | --- | --- |
//! | Can a node run a container, and which one is best? | [`fit`], with the public [`placement`] |
//! | What holds a new container on a node? | [`ties`] |
//! | Can a container leave its node? | [`portability`] |
//! | Can it run beside its successor? | [`overlap`] |
//! | Where do its ports open? | [`publication`] |
//! | How is it created? | [`creation`] |
//! | Can the service API use a name that it derives? | [`ownership`] |
//! | Which replicas does an `apply` change? | [`replicas`] |
//! | What has Compose added to a desired state? | [`recording`] |
//! | Which nodes need a copy of a global service? | [`global`] |
//! | Which containers move, and where to? | [`moves`] |
//! | What is the next step of a replacement? | [`steps`] |

pub(crate) mod creation;
pub(crate) mod fit;
pub(crate) mod global;
pub(crate) mod moves;
pub(crate) mod occupants;
pub(crate) mod overlap;
pub(crate) mod ownership;
pub mod placement;
pub(crate) mod portability;
pub(crate) mod ports;
mod privileges;
mod publication;
pub(crate) mod recording;
pub(crate) mod replicas;
pub(crate) mod request;
mod rewrite;
pub(crate) mod steps;
pub(crate) mod survey;
mod ties;
