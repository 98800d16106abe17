//! The cluster logic with mocked layers: the order of calls, and the rollback after a failed one.

mod call_log;
mod call_order;
mod mocked_node;
mod rollback;
mod run_container;
mod shutdown;
