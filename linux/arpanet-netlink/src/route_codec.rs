//! Decodes the kernel's responses without the attributes of links that nothing reads.
//!
//! A link has hundreds of counters and settings. A host has one for each container, and lists all of them after each change.

use std::fmt::Debug;
use std::io;

use bytes::BytesMut;
use rtnetlink::packet_core::{
    NetlinkBuffer, NetlinkDeserializable, NetlinkMessage, NetlinkSerializable, NlasIterator,
};
use rtnetlink::proto::{NetlinkCodec, NetlinkMessageCodec};

use crate::netfilter::{attributes, find};

/// Size of `struct ifinfomsg`.
pub(crate) const LINK_HEADER_BYTES: usize = 16;
/// Size of `struct nlmsghdr` and `struct ifinfomsg`.
const HEADER_BYTES: usize = 16 + LINK_HEADER_BYTES;
/// Of `IFLA_LINKINFO`, only the kind is kept.
const READ_ATTRIBUTES: [u16; 8] = [
    libc::IFLA_ADDRESS,
    libc::IFLA_IFALIAS,
    libc::IFLA_IFNAME,
    libc::IFLA_LINK,
    libc::IFLA_LINK_NETNSID,
    libc::IFLA_MASTER,
    libc::IFLA_MTU,
    libc::IFLA_QDISC,
];

pub(crate) struct RouteCodec;

impl NetlinkMessageCodec for RouteCodec {
    fn decode<T: NetlinkDeserializable + Debug>(
        datagram: &mut BytesMut,
    ) -> io::Result<Option<NetlinkMessage<T>>> {
        while let Some(mut link) = take_link(datagram) {
            if let Some(message) = NetlinkCodec::decode(&mut link)? {
                return Ok(Some(message));
            }
        }
        NetlinkCodec::decode(datagram)
    }

    fn encode<T: NetlinkSerializable + Debug>(
        message: NetlinkMessage<T>,
        datagram: &mut BytesMut,
    ) -> io::Result<()> {
        NetlinkCodec::encode(message, datagram)
    }
}

/// Removes the first message if it describes a link, and returns it with only the attributes that are read.
pub(crate) fn take_link(datagram: &mut BytesMut) -> Option<BytesMut> {
    let header = NetlinkBuffer::new_checked(&datagram[..]).ok()?;
    let length = header.length() as usize;
    if header.message_type() != libc::RTM_NEWLINK || length < HEADER_BYTES {
        return None;
    }
    let message = datagram.split_to(length);
    let mut kept = attributes();
    for attribute in NlasIterator::new(&message[HEADER_BYTES..]).map_while(Result::ok) {
        if READ_ATTRIBUTES.contains(&attribute.kind()) {
            kept = kept.bytes(attribute.kind(), attribute.value());
        } else if attribute.kind() == libc::IFLA_LINKINFO
            && let Some(kind) = find(attribute.value(), &[libc::IFLA_INFO_KIND])
        {
            let info = attributes().bytes(libc::IFLA_INFO_KIND, kind);
            kept = kept.nested(libc::IFLA_LINKINFO, &info);
        }
    }
    let mut link = BytesMut::from(&message[..HEADER_BYTES]);
    link.extend_from_slice(kept.as_ref());
    let length = link.len() as u32;
    NetlinkBuffer::new(&mut link[..]).set_length(length);
    Some(link)
}
