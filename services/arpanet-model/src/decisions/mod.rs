//! The decisions about containers, as functions without I/O. The services collect the facts, and apply the results.
//!
//! | question | answer |
//! | --- | --- |
//! | Can a node run a container, and which one is best? | [`fit`], with the public [`placement`] |
//! | What holds a new container on a node? | [`ties`] |
//! | Can a container leave its node? | [`portability`] |
//! | Can it run beside its successor? | [`overlap`] |
//! | Where do its ports open? | [`publication`] |
//! | Does it get its URLs? | [`urls`] |
//! | Do its labels have an effect? | [`label_effects`] |
//! | How is it created? | [`creation`] |
//! | Can the service API use a name that it derives? | [`ownership`] |
//! | Which replicas does an `apply` change? | [`replicas`] |
//! | What has Compose added to a desired state? | [`recording`] |
//! | How do two revisions differ? | [`changes`] |
//! | Which services does a rollback change, and in which order? | [`rollback`] |
//! | Which nodes need a derived container? | [`workloads`] |
//! | Which nodes take a container over after a failure? | [`deputies`] |
//! | Which containers move, and where to? | [`moves`] |
//! | What is the next step of a replacement? | [`steps`] |

pub mod backups;
pub mod changes;
pub mod creation;
pub mod deputies;
pub mod disk_limit;
pub mod duplicates;
pub mod fit;
mod group_names;
pub mod label_effects;
mod local_projects;
pub mod moves;
pub mod overlap;
pub mod ownership;
pub mod placed;
pub mod placement;
pub mod portability;
pub mod ports;
mod privileges;
mod publication;
pub mod recording;
pub mod replicas;
pub mod request;
mod rewrite;
pub mod rollback;
mod shared_names;
pub mod steps;
pub mod survey;
mod ties;
pub mod urls;
pub mod workloads;
