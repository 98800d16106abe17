//! Edits of the configuration, and input as people save it.
