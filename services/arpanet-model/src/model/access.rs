//! The kinds of clients of an endpoint.

/// What the client of a connection may do. Each kind includes the rights of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[non_exhaustive]
pub enum Access {
    /// Lists, inspects and watches containers, without their variables, commands and files. For the label `arpanet.socket=read-only`.
    #[display("read-only")]
    ReadOnly,
    /// Also reads their logs. For the label `arpanet.socket=logs`.
    #[display("logs")]
    Logs,
    /// All of Docker's API, which means root on all hosts. For other containers that mount a Docker socket.
    #[display("container")]
    Container,
    /// Also the route of `arpanet2 push`. For root on this host.
    #[display("host")]
    Host,
    /// Also the routes between endpoints. For other nodes.
    #[display("node")]
    Node,
}

impl Access {
    /// The kinds that change nothing. Each needs its own socket.
    pub const RESTRICTED: &[Self] = &[Self::ReadOnly, Self::Logs];

    #[doc(hidden)]
    pub fn is_restricted(self) -> bool {
        Self::RESTRICTED.contains(&self)
    }
}
