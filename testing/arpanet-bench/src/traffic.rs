//! Measures TCP and UDP traffic between two network namespaces.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_netlink::Namespace;
use nix::unistd::{SysconfVar, sysconf};
use socket2::{Domain, Protocol, Socket, Type};

use crate::failure::{Failure, Outcome};
use crate::lab_hosts::retry;

/// The segment size for a WireGuard MTU of 1420 bytes. All systems use it, whatever their MTU is.
const TCP_SEGMENT_BYTES: u32 = 1380;
const TCP_BUFFER_BYTES: usize = 128 << 10;
/// Excludes TCP's slow start from the measurement.
const WARM_UP: Duration = Duration::from_millis(300);
/// Time limit for a connection and for received data.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit until datagrams pass. A host of Swarm might learn of a container only in a full sync, which runs every 30 s with a random host.
const PATH_TIMEOUT: Duration = Duration::from_secs(130);
const SMALL_DATAGRAM: [u8; 64] = [0; 64];
/// The default payload of `ping`.
const PING: [u8; 56] = [0; 56];

/// Two network namespaces that can connect to each other.
#[derive(Debug)]
pub(crate) struct TrafficPath {
    pub(crate) client: Namespace,
    pub(crate) server: Namespace,
    pub(crate) server_ip: Ipv4Addr,
}

/// The throughput of TCP connections and its cost.
#[derive(Debug)]
pub(crate) struct TcpResult {
    pub(crate) gbit_per_second: f64,
    /// CPU time of the whole machine.
    pub(crate) cpu_seconds_per_gbit: f64,
}

/// Measures the total throughput of concurrent connections.
pub(crate) fn measure_tcp(
    path: &TrafficPath,
    connections: usize,
    duration: Duration,
) -> Outcome<TcpResult> {
    // After the failure of a host, the network of Swarm can need some seconds to work again.
    let connections = (0..connections).map(|_| retry(8 * TIMEOUT, || connect_tcp(path)));
    measure_streams(&connections.collect::<Outcome<Vec<_>>>()?, duration)
}

/// Measures the total throughput from the first to the second end of each connection, and closes them.
pub(crate) fn measure_streams(
    connections: &[(TcpStream, TcpStream)],
    duration: Duration,
) -> Outcome<TcpResult> {
    let received = AtomicU64::new(0);
    thread::scope(|scope| {
        for (client, server) in connections {
            scope.spawn(|| send_tcp(client));
            scope.spawn(|| receive_tcp(server, &received));
        }
        thread::sleep(WARM_UP);
        let (started, received_before) = (Instant::now(), received.load(Ordering::Relaxed));
        let cpu_before = cpu_seconds();
        thread::sleep(duration);
        let bytes = received.load(Ordering::Relaxed) - received_before;
        let (elapsed, cpu_after) = (started.elapsed(), cpu_seconds());
        for (client, server) in connections {
            // Fails if the connection is closed already.
            let _ = client.shutdown(Shutdown::Both);
            let _ = server.shutdown(Shutdown::Both);
        }
        if bytes == 0 {
            return Err(Failure::new("no TCP data was received"));
        }
        let gbit = bytes as f64 * 8.0 / 1e9;
        Ok(TcpResult {
            gbit_per_second: gbit / elapsed.as_secs_f64(),
            cpu_seconds_per_gbit: (cpu_after? - cpu_before?) / gbit,
        })
    })
}

/// Returns the client's and the server's end of a new connection.
fn connect_tcp(path: &TrafficPath) -> Outcome<(TcpStream, TcpStream)> {
    let create_socket = || -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_tcp_mss(TCP_SEGMENT_BYTES)?;
        Ok(socket)
    };
    let listener: TcpListener = path.server.run(|| -> io::Result<_> {
        let socket = create_socket()?;
        socket.bind(&SocketAddr::from((path.server_ip, 0)).into())?;
        socket.listen(1)?;
        Ok(socket.into())
    })??;
    let addr = listener.local_addr()?;
    let client: TcpStream = path.client.run(|| -> io::Result<_> {
        let socket = create_socket()?;
        socket.connect_timeout(&addr.into(), TIMEOUT)?;
        Ok(socket.into())
    })??;
    let (server, _) = listener.accept()?;
    client.set_write_timeout(Some(TIMEOUT))?;
    server.set_read_timeout(Some(TIMEOUT))?;
    Ok((client, server))
}

fn send_tcp(mut stream: &TcpStream) {
    let buffer = vec![0x5A; TCP_BUFFER_BYTES];
    while stream.write_all(&buffer).is_ok() {}
}

fn receive_tcp(mut stream: &TcpStream, received: &AtomicU64) {
    let mut buffer = vec![0; TCP_BUFFER_BYTES];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        received.fetch_add(length as u64, Ordering::Relaxed);
    }
}

/// Returns the CPU time that all cores have used since the machine started.
fn cpu_seconds() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks = busy_ticks(&stat).ok_or_else(|| Failure::new("/proc/stat has no CPU times"))?;
    let ticks_per_second = sysconf(SysconfVar::CLK_TCK)?.unwrap_or(100);
    Ok(ticks / ticks_per_second as f64)
}

/// Sums the CPU times in `/proc/stat`, except for idle, iowait, steal and guest.
fn busy_ticks(stat: &str) -> Option<f64> {
    let fields = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let fields: Vec<f64> = fields
        .split_whitespace()
        .map_while(|it| it.parse().ok())
        .collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = fields[..] else {
        return None;
    };
    Some(user + nice + system + irq + softirq)
}

/// Returns a connected client socket, and a server socket.
fn udp_sockets(path: &TrafficPath) -> Outcome<(UdpSocket, UdpSocket)> {
    let server = path.server.run(|| UdpSocket::bind((path.server_ip, 0)))??;
    let addr = server.local_addr()?;
    let client = path
        .client
        .run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    client.connect(addr)?;
    client.set_read_timeout(Some(TIMEOUT))?;
    server.set_read_timeout(Some(TIMEOUT))?;
    Ok((client, server))
}

/// Returns the median round-trip time of datagrams, in microseconds. Begins again if a datagram is lost.
pub(crate) fn measure_round_trip(path: &TrafficPath, count: usize) -> Outcome<f64> {
    retry(PATH_TIMEOUT, || median_round_trip(path, count))
}

fn median_round_trip(path: &TrafficPath, count: usize) -> Outcome<f64> {
    let (client, server) = udp_sockets(path)?;
    let mut times = thread::scope(|scope| -> io::Result<Vec<f64>> {
        scope.spawn(move || {
            let mut buffer = PING;
            // An empty datagram ends the server.
            while let Ok((length @ 1.., source)) = server.recv_from(&mut buffer) {
                let _ = server.send_to(&buffer[..length], source);
            }
        });
        let ping = |_| {
            let started = Instant::now();
            client.send(&PING)?;
            client.recv(&mut { PING })?;
            Ok(started.elapsed().as_secs_f64() * 1e6)
        };
        let times = (0..count).map(ping).collect();
        let _ = client.send(&[]);
        times
    })?;
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}

/// Returns the number of small datagrams per second that arrive while one thread sends as many as it can.
pub(crate) fn measure_packet_rate(path: &TrafficPath, duration: Duration) -> Outcome<f64> {
    let (client, server) = udp_sockets(path)?;
    let (is_finished, received) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_finished.load(Ordering::Relaxed) {
                // Fails if a queue is full.
                let _ = client.send(&SMALL_DATAGRAM);
            }
            let _ = client.send(&[]);
        });
        scope.spawn(|| {
            while let Ok(1..) = server.recv(&mut { SMALL_DATAGRAM })
                && !is_finished.load(Ordering::Relaxed)
            {
                received.fetch_add(1, Ordering::Relaxed);
            }
        });
        thread::sleep(WARM_UP);
        let (started, received_before) = (Instant::now(), received.load(Ordering::Relaxed));
        thread::sleep(duration);
        let count = received.load(Ordering::Relaxed) - received_before;
        let elapsed = started.elapsed();
        is_finished.store(true, Ordering::Relaxed);
        match count {
            0 => Err(Failure::new("no datagram was received")),
            count => Ok(count as f64 / elapsed.as_secs_f64()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_excludes_idle_iowait_and_steal() {
        let stat = "cpu  100 20 30 9000 800 4 5 7777 1 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(busy_ticks(stat), Some(159.0));
        assert_eq!(busy_ticks("cpu0 1 2 3\n"), None);
    }
}
