//! Recommendations to the operator about Consul.

use std::time::Duration;

use arpanet_consul::agent::AgentState;
use tokio::time::timeout;

use super::ConsulSubsystem;

/// The status must be available while Consul hangs.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(1);

const STOPPED_CONSUL_ADVICE: &str =
    "Consul does not run on this host; see arpanet2 doctor and the log";
const NO_LEADER_ADVICE: &str = "Consul needs a majority of its servers: start those that are stopped, and remove those that are lost with arpanet2 forget NODE";

impl ConsulSubsystem {
    /// Returns the recommendations for a cluster with this number of servers.
    pub(crate) async fn advice(&self, servers: usize, is_stale: bool) -> Vec<String> {
        let is_running = matches!(*self.agent.state().borrow(), AgentState::Running { .. });
        let mut advice = Vec::from_iter(match (is_running, is_stale) {
            (false, _) => Some(STOPPED_CONSUL_ADVICE.to_owned()),
            (true, true) => Some(NO_LEADER_ADVICE.to_owned()),
            (true, false) => consul_advice(servers),
        });
        if let Ok(Ok(voters)) = timeout(VOTERS_TIMEOUT, self.agent.voters()).await
            && voters < servers
        {
            advice.push(format!(
                "only {voters} of {servers} servers vote in Consul; a server gets its vote within half a minute after its Consul has started"
            ));
        }
        advice
    }
}

/// Recommends a number of Consul servers. Consul needs a majority of them.
fn consul_advice(servers: usize) -> Option<String> {
    match servers {
        0..=2 => Some(
            "Consul stops if one of its servers fails: three or five are recommended".to_owned(),
        ),
        _ if servers.is_multiple_of(2) => Some(format!(
            "{servers} servers tolerate no more failures than {}: an odd number is recommended",
            servers - 1
        )),
        8.. => Some(format!(
            "{servers} servers have to agree on each change: three or five are recommended, and clients for the rest"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recommends_an_odd_number_of_three_to_seven_servers() {
        let advised = (1..=9).filter(|servers| consul_advice(*servers).is_some());
        assert_eq!(advised.collect::<Vec<_>>(), [1, 2, 4, 6, 8, 9]);
        assert!(consul_advice(1).is_some_and(|advice| advice.contains("if one of its servers")));
        assert!(consul_advice(4).is_some_and(|advice| advice.contains("no more failures than 3")));
    }
}
