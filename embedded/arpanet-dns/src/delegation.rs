//! Translates names between the client's query and the forward zone, without I/O. For example, a query for `web` is sent as
//! `web.service.consul`, and its response refers to `web` again.

use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::Name;

use crate::encoding::{MAX_DATAGRAM_BYTES, response_edns};

/// Returns the query with another name. It offers the largest datagram, because Consul would otherwise send only some instances.
pub(crate) fn delegated_query(query: &Message, name: Name) -> Option<Message> {
    let mut translated = query.clone();
    translated.queries.first_mut()?.set_name(name);
    translated
        .edns
        .get_or_insert_with(Edns::new)
        .set_max_payload(MAX_DATAGRAM_BYTES);
    Some(translated)
}

/// Parses a response and replaces the forwarded name by the client's. `None` if it is malformed.
pub(crate) fn restore_query_name(bytes: &[u8], query: &Message) -> Option<Message> {
    let original = query.queries.first()?.name();
    let mut response = Message::from_vec(bytes).ok()?;
    let translated = response.queries.first()?.name().clone();
    response.queries.clone_from(&query.queries);
    response.edns = response_edns(query);
    for record in &mut response.answers {
        if record.name == translated {
            record.name = original.clone();
        }
    }
    Some(response)
}
