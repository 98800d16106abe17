//! Applies the state of the parts to the overlay, discovery and the runtime.
//!
//! [`Reconciler::reconcile`] has the steps in order. Each step has a file, and a type for what it has applied since the node has started.

mod adopted;
mod applied;
mod attachments;
mod check_runner;
mod containers;
mod event_loop;
mod external_containers;
mod groups;
mod health;
mod ingress;
mod ingress_monitor;
mod lost_addresses;
mod peers;
mod ranges;
mod reconciler;
mod redirects;
mod refusals;
mod report;
mod resolvers;
mod scope;
mod shared_records;
mod writes;

pub(crate) use self::reconciler::Reconciler;
