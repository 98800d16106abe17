//! Changes of roles, lost servers, and removed nodes that return.
