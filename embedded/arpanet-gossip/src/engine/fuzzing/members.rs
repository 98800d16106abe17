//! Fuzzes membership updates of a malicious member.

use arpanet_core::discovery::MemberState;
use foca::{Header, Member as Update, State};

use super::super::test_support::*;
use super::super::*;
use crate::swim::SwimId;
use crate::wire::decode;

/// Maximum number of steps of an input.
const MAX_STEPS: usize = 200;
/// Datagrams that two linked nodes send each second, including announcements to two dead nodes.
const MAX_RATE: usize = 100;

/// An input for the engine of node 1 from node 2, which sends false updates about node 3.
#[derive(Deserialize)]
enum MembershipStep {
    /// An update in a SWIM packet.
    SwimUpdate(FalseMember),
    /// An update with an endpoint, in an anti-entropy response.
    SyncedUpdate(FalseMember),
    /// An incarnation that this node allegedly had before its start.
    HigherIncarnation(u64),
    /// Milliseconds of virtual time.
    TimePassed(u8),
}

#[derive(Deserialize)]
struct FalseMember {
    node: u8,
    incarnation: u64,
    refutation_count: u16,
    state: u8,
}

impl FalseMember {
    fn update(&self) -> Update<SwimId> {
        let state = [State::Alive, State::Suspect, State::Down][usize::from(self.state % 3)];
        let id = SwimId::new(u16::from(self.node % 5), self.incarnation);
        Update::new(id, self.refutation_count, state)
    }
}

/// Nodes 1 and 3 with a direct connection and no other nodes.
struct ConnectedEngines([GossipEngine; 2]);

impl ConnectedEngines {
    /// Runs both engines until `until`, and returns the number of datagrams.
    fn run(&mut self, now: &mut Duration, until: Duration) -> usize {
        let mut sent = 0;
        while *now < until {
            *now += Duration::from_millis(10);
            for engine in &mut self.0 {
                engine.handle_timer(*now);
            }
            sent += self.deliver(*now);
        }
        sent
    }

    fn deliver(&mut self, now: Duration) -> usize {
        let mut sent = 0;
        loop {
            let before = sent;
            for (from, to) in [(0, 1), (1, 0)] {
                while let Some(transmit) = self.0[from].poll_transmit() {
                    sent += 1;
                    let [source, target] = [from, to].map(|index| endpoint([1, 3][index]));
                    if transmit.to == target {
                        self.0[to].handle_datagram(now, source, &transmit.datagram);
                    }
                }
                while self.0[from].poll_event().is_some() {}
            }
            assert!(sent < 10_000, "the engines send datagrams without end");
            if sent == before {
                return sent;
            }
        }
    }
}

/// Checks that the nodes recover when the malicious member stops: both are alive, with their own incarnations and
/// endpoints, and traffic is back to normal.
pub fn members(steps: &[u8]) {
    let Some(steps) = decode::<Vec<MembershipStep>>(steps) else {
        return;
    };
    let roster = || (1..=4).map(entry).collect();
    let mut two =
        ConnectedEngines([1, 3].map(|index| engine_with(index, roster(), first_cluster_key())));
    let mut now = Duration::ZERO;
    two.run(&mut now, Duration::from_secs(2));
    for step in steps.into_iter().take(MAX_STEPS) {
        let engine = &mut two.0[0];
        let packet = match step {
            MembershipStep::SwimUpdate(input) => {
                let header = Header {
                    src: SwimId::new(2, 1 << 20),
                    src_incarnation: 0,
                    dst: engine.swim.local_id().clone(),
                    message: foca::Message::<SwimId>::Gossip,
                };
                let mut gossip = encode(&header);
                gossip.extend_from_slice(&[0, 1]);
                gossip.extend_from_slice(&encode(&input.update()));
                Packet::Swim(Bytes::from(gossip))
            }
            MembershipStep::SyncedUpdate(input) => {
                let members = vec![(input.update(), Some(endpoint(9)))];
                Packet::Message(GossipMessage::MembersResponse { members })
            }
            MembershipStep::HigherIncarnation(your_incarnation) => {
                Packet::Message(GossipMessage::HashesResponse {
                    id: engine
                        .sync_session
                        .as_ref()
                        .map_or(0, SyncSession::request_id),
                    hashes: engine.state_hashes(),
                    your_incarnation,
                })
            }
            MembershipStep::TimePassed(time) => {
                let until = now + Duration::from_millis(time.into());
                two.run(&mut now, until);
                continue;
            }
        };
        receive_packet(engine, 2, packet, now);
        two.deliver(now);
    }
    let recovered_at = now + Duration::from_secs(6);
    two.run(&mut now, recovered_at);
    let sent = two.run(&mut now, recovered_at + Duration::from_secs(1));
    assert!(sent <= MAX_RATE, "{sent} datagrams per second");
    let [one, three] = &two.0;
    for (engine, other) in [(one, three), (three, one)] {
        let node = other.node();
        let seen = engine.members().into_iter().find(|seen| seen.node == node);
        let seen = seen.unwrap();
        assert_eq!(seen.state, MemberState::Alive, "{node}");
        assert_eq!(seen.endpoint, Some(endpoint(node.index())), "{node}");
        let known = engine.swim.current_id(node).map(|known| known.incarnation);
        assert_eq!(known, Some(other.swim.local_id().incarnation), "{node}");
    }
}
