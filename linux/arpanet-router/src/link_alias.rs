//! The alias of a container link, which records the link's owner in the kernel.

use std::path::PathBuf;

use arpanet_core::addr::PluginBlock;
use arpanet_core::overlay::{AttachAddr, Attachment, ContainerEndpoint, NetNamespace};
use arpanet_core::{ContainerName, EndpointId, SystemSubnet};
use arpanet_netlink::Link;

/// Maximum length of a link alias in the kernel, in bytes.
const MAX_ALIAS_BYTES: usize = 255;
/// Precedes a plugin subnet in an alias, in place of an address.
const PLUGIN_PREFIX: &str = "plugin:";
/// Separates container and endpoint in an alias. It is not valid in container names.
const ENDPOINT_SEPARATOR: char = '+';

/// The owner of a container link, stored as the alias of the router's end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkAlias {
    /// `None` for an endpoint whose container is not attached.
    pub(crate) container: Option<ContainerName>,
    /// The endpoint, if a container runtime moves the other end into the container.
    pub(crate) endpoint: Option<EndpointId>,
    pub(crate) addr: AttachAddr,
    /// Path of the container's namespace.
    pub(crate) namespace: Option<PathBuf>,
}

impl LinkAlias {
    pub(crate) fn for_attachment(attachment: &Attachment) -> Self {
        let namespace = match &attachment.namespace {
            NetNamespace::Path(path) => Some(path.clone()),
            _ => None,
        };
        Self {
            container: Some(attachment.container.clone()),
            endpoint: None,
            addr: attachment.addr,
            namespace,
        }
    }

    pub(crate) fn for_endpoint(endpoint: &ContainerEndpoint) -> Self {
        Self {
            container: None,
            endpoint: Some(endpoint.id.clone()),
            addr: AttachAddr::Application(endpoint.addr),
            namespace: None,
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, ' ');
        let (owner, addr) = (parts.next()?, parts.next()?);
        let addr = match addr.strip_prefix(PLUGIN_PREFIX) {
            Some(octet) => AttachAddr::Plugin(PluginBlock::new(octet.parse().ok()?)?),
            None => AttachAddr::Application(addr.parse().ok()?),
        };
        let (container, endpoint) = match owner.split_once(ENDPOINT_SEPARATOR) {
            None => (owner, None),
            Some((container, endpoint)) => (container, Some(endpoint.parse().ok()?)),
        };
        let container = match container {
            "" if endpoint.is_some() => None,
            container => Some(container.parse().ok()?),
        };
        Some(Self {
            container,
            endpoint,
            addr,
            namespace: parts.next().map(PathBuf::from),
        })
    }

    pub(crate) fn of_link(link: &Link) -> Option<Self> {
        Self::parse(link.alias.as_deref()?)
    }

    /// Omits the path of the namespace if the alias would be too long. The container's end is then not found again.
    pub(crate) fn encode(&self) -> String {
        let container = self.container.as_ref().map_or("", ContainerName::as_str);
        let owner = match &self.endpoint {
            Some(endpoint) => format!("{container}{ENDPOINT_SEPARATOR}{endpoint}"),
            None => container.to_owned(),
        };
        let short = match self.addr {
            AttachAddr::Plugin(block) => {
                format!(
                    "{owner} {PLUGIN_PREFIX}{}",
                    SystemSubnet::Plugin(block).octet()
                )
            }
            AttachAddr::Application(addr) => format!("{owner} {addr}"),
            other => format!("{owner} {other:?}"),
        };
        let path = self.namespace.as_ref().and_then(|path| path.to_str());
        path.map(|path| format!("{short} {path}"))
            .filter(|long| long.len() <= MAX_ALIAS_BYTES)
            .unwrap_or(short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_survives_a_round_trip() {
        let container: ContainerName = "w1".parse().unwrap();
        let block = PluginBlock::new(242).unwrap();
        for addr in [
            AttachAddr::Application("10.1.0.5/16".parse().unwrap()),
            AttachAddr::Application("10.1.0.5/8".parse().unwrap()),
            AttachAddr::Plugin(block),
        ] {
            for path in ["/proc/1/ns/net", "/run/with a space/net"] {
                let namespace = NetNamespace::Path(path.into());
                let alias =
                    LinkAlias::for_attachment(&Attachment::new(container.clone(), namespace, addr));
                assert_eq!(LinkAlias::parse(&alias.encode()), Some(alias));
            }
            let long = NetNamespace::Path("/long".repeat(50).into());
            let alias = LinkAlias::for_attachment(&Attachment::new(container.clone(), long, addr));
            assert!(alias.encode().len() <= MAX_ALIAS_BYTES);
            let read = LinkAlias::parse(&alias.encode()).unwrap();
            assert_eq!((read.addr, read.namespace), (addr, None));
        }
        let endpoint =
            ContainerEndpoint::new("6a9c03".parse().unwrap(), "10.1.0.5/16".parse().unwrap());
        let endpoint_alias = LinkAlias::for_endpoint(&endpoint);
        assert_eq!(
            LinkAlias::parse(&endpoint_alias.encode()),
            Some(endpoint_alias.clone())
        );
        let attached = LinkAlias {
            container: Some(container),
            namespace: Some("/proc/1/ns/net".into()),
            ..endpoint_alias
        };
        assert_eq!(LinkAlias::parse(&attached.encode()), Some(attached));
        for foreign in [
            "",
            "+ 10.1.0.5/16",
            "w1",
            "w1 ",
            "w1 plugin:7",
            "_w 10.1.0.5/16",
            "w1 10.255.0.1/16",
        ] {
            assert_eq!(LinkAlias::parse(foreign), None, "{foreign}");
        }
    }
}
