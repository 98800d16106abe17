//! A restored or manually started node ends up in the service.
