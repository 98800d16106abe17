//! Faults of the underlay: disconnected hosts, delay and packet loss.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::host_ref::HostRef;
use super::underlay_state::HostIndex;
use super::world::World;

impl World {
    /// Changes a host's underlay address, as DHCP can do, and returns the new endpoint.
    pub fn change_endpoint(&self, host: impl HostRef) -> SocketAddr {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            let in_use: Vec<SocketAddr> = state.hosts.iter().map(|host| host.endpoint).collect();
            let mut endpoint = state.hosts[index].endpoint;
            while let SocketAddr::V4(old) = endpoint
                && in_use.contains(&endpoint)
            {
                // Addresses in 198.19.0.0/16 are never assigned initially.
                let ip = Ipv4Addr::from_bits(old.ip().to_bits() | 0x0001_0000);
                let ip = if ip == *old.ip() {
                    Ipv4Addr::from_bits(ip.to_bits() + 256)
                } else {
                    ip
                };
                endpoint = (ip, old.port()).into();
            }
            state.hosts[index].endpoint = endpoint;
            let published = state.hosts[index].discovery.as_mut().and_then(|process| {
                process
                    .update_own_state(now, |own| own.endpoint.replace(endpoint) != Some(endpoint))
            });
            if let Some(published) = published {
                state.broadcast(index, &published, now);
            }
            state.activity += 1;
            endpoint
        })
    }

    /// Disconnects a host from the underlay.
    pub fn cut(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            state.network.cut(index);
            state.update_reachability(now);
        });
    }

    /// Disconnects two hosts from each other.
    pub fn cut_between(&self, a: impl HostRef, b: impl HostRef) {
        let (a, b) = (a.host_index(self), b.host_index(self));
        self.with_state(|state, now| {
            state.network.cut_between(a, b);
            state.update_reachability(now);
        });
    }

    /// Disconnects a group of hosts from all others.
    pub fn partition<P: HostRef>(&self, group: impl IntoIterator<Item = P>) {
        let group: Vec<HostIndex> = group
            .into_iter()
            .map(|host| host.host_index(self))
            .collect();
        self.with_state(|state, now| {
            for inside in &group {
                for outside in (0..state.hosts.len()).filter(|host| !group.contains(host)) {
                    state.network.cut_between(*inside, outside);
                }
            }
            state.update_reachability(now);
        });
    }

    /// Restores all connections of a host.
    pub fn heal(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            state.network.heal(index, now);
            state.update_reachability(now);
        });
    }

    /// Restores the connection between two hosts. Has no effect on a host that is disconnected from the underlay.
    pub fn heal_between(&self, a: impl HostRef, b: impl HostRef) {
        let (a, b) = (a.host_index(self), b.host_index(self));
        self.with_state(|state, now| {
            state.network.heal_between(a, b, now);
            state.update_reachability(now);
        });
    }

    /// Restores all connections.
    pub fn heal_all(&self) {
        self.with_state(|state, now| {
            for host in 0..state.hosts.len() {
                state.network.heal(host, now);
            }
            state.update_reachability(now);
        });
    }

    /// Sets the delay of all packets in one direction. The default is 1 ms.
    pub fn set_delay(&self, delay: Duration) {
        self.with_state(|state, _| state.network.set_delay(delay));
    }

    /// Sets the delay of packets between two hosts in one direction.
    pub fn set_delay_between(&self, a: impl HostRef, b: impl HostRef, delay: Duration) {
        let (a, b) = (a.host_index(self), b.host_index(self));
        self.with_state(|state, _| state.network.set_delay_between(a, b, delay));
    }

    /// Sets the fraction of lost packets, from 0 to 1. Lost messages are sent again after 200 ms.
    pub fn set_loss(&self, loss: f64) {
        self.with_state(|state, _| state.network.set_loss(loss));
    }

    /// Sets the fraction of lost packets between two hosts.
    pub fn set_loss_between(&self, a: impl HostRef, b: impl HostRef, loss: f64) {
        let (a, b) = (a.host_index(self), b.host_index(self));
        self.with_state(|state, _| state.network.set_loss_between(a, b, loss));
    }
}
