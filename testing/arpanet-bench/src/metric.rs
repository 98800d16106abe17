//! The list of metrics.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A value that is measured for each system. `docs/performance.md` describes those up to `PrivateMemory`; the others are measured only on
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Metric {
    ClusterCreation,
    Join,
    TokenJoin,
    Registration,
    ContainerStart,
    HostFailure,
    HostRecovery,
    DnsThroughput,
    TcpThroughput,
    ParallelTcpThroughput,
    /// TCP throughput over links without UDP segmentation offload.
    NoOffloadTcpThroughput,
    RoundTrip,
    PacketRate,
    CpuTime,
    /// Resident memory, which includes the pages of the program.
    Memory,
    PrivateMemory,
    ServerJoin,
    DockerRun,
    RunningToDns,
    Attach,
}

impl Metric {
    /// Returns the title in the table and the chart.
    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::ClusterCreation => "Cluster creation on a used host",
            Self::Join => "Join of another host",
            Self::TokenJoin => "Join with a token",
            Self::Registration => "Service registration to DNS",
            Self::ContainerStart => "Container start to DNS",
            Self::HostFailure => "Host failure to removal from DNS",
            Self::HostRecovery => "Host recovery to DNS",
            Self::DnsThroughput => "DNS throughput",
            Self::TcpThroughput => "TCP throughput",
            Self::ParallelTcpThroughput => "TCP throughput, 4 connections",
            Self::NoOffloadTcpThroughput => "TCP throughput without UDP offload",
            Self::RoundTrip => "Round-trip time",
            Self::PacketRate => "64-byte datagrams",
            Self::CpuTime => "CPU time for TCP",
            Self::Memory => "Resident memory",
            Self::PrivateMemory => "Private memory",
            Self::ServerJoin => "Join of the second host",
            Self::DockerRun => "docker run",
            Self::RunningToDns => "Running container to DNS",
            Self::Attach => "100 times arpanet2 attach",
        }
    }

    pub(crate) const fn unit(self) -> &'static str {
        match self {
            Self::DnsThroughput => "queries/s",
            Self::TcpThroughput | Self::ParallelTcpThroughput | Self::NoOffloadTcpThroughput => {
                "Gbit/s"
            }
            Self::RoundTrip => "µs",
            Self::PacketRate => "packets/s",
            Self::CpuTime => "s/Gbit",
            Self::Memory | Self::PrivateMemory => "MiB",
            _ => "ms",
        }
    }

    pub(crate) const fn needs_docker(self) -> bool {
        matches!(
            self,
            Self::ContainerStart | Self::DockerRun | Self::RunningToDns | Self::Attach
        )
    }

    /// Whether higher values are better. This is the case for all rates.
    pub(crate) fn higher_is_better(self) -> bool {
        self.unit().ends_with("/s")
    }
}
