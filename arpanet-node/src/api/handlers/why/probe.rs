//! Sends real packets from the network namespace of a sender.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use arpanet_core::why::{StepOutcome, TraceStage, TraceStep};
use arpanet_netlink::Namespace;
use arpanet_router::Pinger;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::target::Port;

/// The first packet can get lost while it establishes a connection.
const PING_COUNT: u32 = 2;
/// Exceeds the MTU of all common links, so the kernel sends full-size fragments.
const LARGE_PING_BYTES: u16 = 9_000;

/// The tests of one destination.
pub(super) struct Probe<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) to: Ipv4Addr,
    /// The port that the user has asked for.
    pub(super) port: Option<Port>,
    /// The port with which the destination is registered as a service.
    pub(super) service_port: Option<u16>,
    /// Whether the destination belongs to the cluster.
    pub(super) is_in_cluster: bool,
    /// Whether an earlier step stops the packet.
    pub(super) is_blocked: bool,
    /// The time limit of each test.
    pub(super) timeout: Duration,
}

impl Probe<'_> {
    /// Tests the port, or else pings the destination. The destination is reachable unless a step stops.
    pub(super) async fn run(&self) -> Vec<TraceStep> {
        let pinger = match Pinger::new(self.namespace) {
            Ok(pinger) => pinger,
            Err(error) => {
                let finding = format!("no packet could be sent: {error}");
                return vec![stops(finding, "run the agent as root")];
            }
        };
        let (round_trip, port) = tokio::join!(self.ping(&pinger, 0), self.test_port());
        let mut steps = match (round_trip, port) {
            // Many receivers ignore pings.
            (None, Some(port)) if port.outcome != StepOutcome::Unknown => vec![port],
            (None, _) => vec![self.silence(self.to.to_string())],
            (Some(time), port) => {
                let step = self.test_large_packets(&pinger, time).await;
                [step].into_iter().chain(port).collect()
            }
        };
        if self.is_blocked && steps[0].outcome == StepOutcome::Passes {
            steps[0]
                .finding
                .push_str(", although an earlier step fails");
        }
        steps
    }

    async fn ping(&self, pinger: &Pinger, size: u16) -> Option<Duration> {
        for _ in 0..PING_COUNT {
            let reply = pinger.ping_with_size(self.to, size, self.timeout / PING_COUNT);
            if let Some(time) = reply.await {
                return Some(time);
            }
        }
        None
    }

    /// Skips other networks, because many of them drop fragments.
    async fn test_large_packets(&self, pinger: &Pinger, round_trip: Duration) -> TraceStep {
        let to = self.to;
        if self.is_in_cluster && self.ping(pinger, LARGE_PING_BYTES).await.is_none() {
            return stops(
                format!("{to} replies to small packets, but full-size packets are lost"),
                "the path between the hosts has a smaller MTU than their links; the nodes adapt to it, so try again in a minute",
            );
        }
        passes(format!(
            "{to} replied to a ping in {}",
            milliseconds(round_trip)
        ))
    }

    pub(super) async fn test_port(&self) -> Option<TraceStep> {
        if let Some(port) = self.port {
            return Some(self.describe(port, self.send(port).await));
        }
        // A registration does not name the protocol.
        let number = self.service_port?;
        let (mut port, mut result) = (Port::Tcp(number), self.send(Port::Tcp(number)).await);
        if matches!(&result, Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused) {
            let over_udp = self.send(Port::Udp(number)).await;
            if !matches!(over_udp, Some(Err(_))) {
                (port, result) = (Port::Udp(number), over_udp);
            }
        }
        Some(self.describe(port, result))
    }

    /// Opens a connection, or sends an empty datagram. Returns the time until the response, or `None` without one.
    async fn send(&self, port: Port) -> Option<io::Result<Duration>> {
        let exchange = async {
            let started_at = Instant::now();
            match port {
                Port::Tcp(number) => {
                    let socket = self.namespace.run(TcpSocket::new_v4);
                    let socket = socket.map_err(io::Error::other)??;
                    socket.connect((self.to, number).into()).await?;
                }
                Port::Udp(number) => {
                    let socket = connect_udp(self.namespace, (self.to, number).into())?;
                    socket.send(&[]).await?;
                    socket.ready(Interest::READABLE | Interest::ERROR).await?;
                    socket.take_error()?.map_or(Ok(()), Err)?;
                }
            }
            Ok(started_at.elapsed())
        };
        timeout(self.timeout, exchange).await.ok()
    }

    fn describe(&self, port: Port, result: Option<io::Result<Duration>>) -> TraceStep {
        let subject = format!("{port} of {}", self.to);
        match (result, port) {
            (Some(Ok(time)), Port::Tcp(_)) => passes(format!(
                "{subject} accepted a connection in {}",
                milliseconds(time)
            )),
            (Some(Ok(time)), Port::Udp(_)) => {
                passes(format!("{subject} responded in {}", milliseconds(time)))
            }
            (Some(Err(error)), Port::Tcp(number) | Port::Udp(number))
                if error.kind() == io::ErrorKind::ConnectionRefused =>
            {
                let hint = match self.service_port.filter(|other| *other != number) {
                    Some(other) => format!("the service is registered with port {other}"),
                    None => "no program listens there, or only on 127.0.0.1; a firewall can also reject the port".to_owned(),
                };
                stops(format!("{subject} is closed: connection refused"), &hint)
            }
            (Some(Err(error)), _) => stops(
                format!("{subject} is unreachable: {error}"),
                self.loss_hint(),
            ),
            (None, Port::Tcp(_)) => self.silence(subject),
            (None, Port::Udp(_)) => TraceStep::unknown(
                TraceStage::Probe,
                format!("{subject} did not reject a datagram: it is open, or a firewall drops it"),
                "only a request in the server's protocol gets a response",
            ),
        }
    }

    fn silence(&self, subject: String) -> TraceStep {
        let seconds = self.timeout.as_secs_f64();
        stops(
            format!("{subject} did not reply within {seconds} s"),
            self.loss_hint(),
        )
    }

    const fn loss_hint(&self) -> &'static str {
        match (self.is_blocked, self.is_in_cluster, self.port) {
            (true, ..) => "an earlier step explains it",
            (_, true, Some(_)) => {
                "a firewall of the receiver may drop the port, or the receiver has stopped just now"
            }
            (_, true, None) => {
                "the receiver may ignore pings, or have stopped just now; add a port, as in web:80"
            }
            (_, false, Some(_)) => {
                "arpanet2 doctor checks whether containers can leave this host; a firewall on the way may drop the port"
            }
            (_, false, None) => {
                "many hosts ignore pings, so add a port, as in example.com:443; arpanet2 doctor checks whether containers can leave this host"
            }
        }
    }
}

/// Creates a socket in a namespace. A connected socket receives ICMP errors.
pub(super) fn connect_udp(namespace: &Namespace, to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = namespace.run(|| Socket::new(Domain::for_address(to), Type::DGRAM, None));
    let socket = socket.map_err(io::Error::other)??;
    socket.set_nonblocking(true)?;
    socket.connect(&to.into())?;
    UdpSocket::from_std(socket.into())
}

fn passes(finding: String) -> TraceStep {
    TraceStep::passes(TraceStage::Probe, finding)
}

fn stops(finding: String, hint: &str) -> TraceStep {
    TraceStep::stops(TraceStage::Probe, finding, hint)
}

fn milliseconds(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1_000.0)
}
