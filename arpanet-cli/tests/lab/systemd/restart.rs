//! Containers do not notice a restart of the service.
