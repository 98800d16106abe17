//! The log of the agent in the journal.
