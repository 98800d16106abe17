//! Compares ingress with HAProxy, and with a direct connection between containers.
//!
//! The first host forwards, the second has the server, and the third is a client outside of the cluster.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use arpanet_netlink::Namespace;
use itertools::Itertools;
use socket2::SockRef;

use crate::arpanet2::Arpanet2;
use crate::comparison::{Row, format_table};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, open_namespace, retry};
use crate::report::{Machine, median};
use crate::system::{System, SystemKind};
use crate::traffic::measure_streams;

/// A flat address, because HAProxy on the host reaches no other.
const SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);
const SERVER_PORT: u16 = 80;
const INGRESS_PORT: u16 = 8080;
const HAPROXY_PORT: u16 = 8081;
const PUBLIC_PORTS: u16 = 500;
const CONCURRENT_CLIENTS: usize = 16;
const MESSAGE: [u8; 64] = [0; 64];
/// The speed of a shared machine drifts within seconds. Short samples that alternate expose all routes to the same drift.
const DURATION: Duration = Duration::from_millis(400);
const SAMPLES_PER_ROUND: u16 = 8;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A client and the address at which it reaches the server.
struct Route {
    client: Namespace,
    server: Namespace,
    address: SocketAddr,
}

/// Creates a cluster on the first two hosts, measures, and returns the table.
pub(crate) fn measure(hosts: &Arc<LabHosts>, machine: &Machine, rounds: u16) -> Outcome<String> {
    let cluster = Arpanet2 {
        hosts: Arc::clone(hosts),
        kind: SystemKind::Arpanet2,
        backend: PathBuf::new(),
    };
    hosts.shell_on_all("echo 1 > /proc/sys/net/ipv4/ip_forward")?;
    cluster.create_cluster()?;
    cluster.join(2)?;
    let options = format!("--net {SERVER_IP}/8 --ingress {INGRESS_PORT}:{SERVER_PORT}");
    let server = start_container(hosts, 2, "server", &options)?;
    let route = |client, ip, port| Route {
        client,
        server: server.clone(),
        address: SocketAddr::from((ip, port)),
    };
    let container = start_container(hosts, 1, "client", "--net 10.9.0.1/8")?;
    let direct = route(container, SERVER_IP, SERVER_PORT);
    let ingress = route(hosts.namespace(3)?, LabHosts::ip(1), INGRESS_PORT);
    let haproxy = route(hosts.namespace(3)?, LabHosts::ip(1), HAPROXY_PORT);
    let version = start_haproxy(hosts)?;
    retry(TIMEOUT, || ingress.connect())?;

    let further_ports = (1..PUBLIC_PORTS).map(|it| 20_000 + it).join(",");
    let further_ports = format!("--net 10.9.0.3/8 --ingress {further_ports}");
    let mut rates: [Vec<f64>; 4] = Default::default();
    let mut throughputs: [[Vec<f64>; 3]; 2] = Default::default();
    let mut measure_throughput = |is_download: bool| -> Outcome<()> {
        let samples = &mut throughputs[usize::from(!is_download)];
        for (samples, route) in samples.iter_mut().zip([&ingress, &direct, &haproxy]) {
            samples.push(route.gbit_per_second(is_download)?);
        }
        Ok(())
    };
    // The start and the removal of a container cause work in the background. It ends while the throughput is measured.
    for _ in 0..rounds.saturating_mul(SAMPLES_PER_ROUND) {
        start_container(hosts, 2, "ports", &further_ports)?;
        wait_for_ports(hosts, PUBLIC_PORTS)?;
        measure_throughput(true)?;
        rates[1].push(ingress.connections_per_second()?);
        hosts.arpanet2(2, "rm -f ports")?;
        wait_for_ports(hosts, 1)?;
        measure_throughput(false)?;
        rates[0].push(ingress.connections_per_second()?);
        rates[2].push(haproxy.connections_per_second()?);
        rates[3].push(direct.connections_per_second()?);
    }

    let with_all_ports = format!("New connections per second with {PUBLIC_PORTS} public ports");
    let mut rows = vec![
        Row::new("New connections per second", &rates[0])
            .compared_with("HAProxy", median(&rates[2])),
        Row::new("New connections per second", &rates[0])
            .compared_with("two containers", median(&rates[3])),
        Row::new(with_all_ports, &rates[1]).compared_with("one port", median(&rates[0])),
    ];
    for (samples, direction) in throughputs.iter().zip(["to", "from"]) {
        let row = || {
            Row::new(
                format!("Throughput {direction} the client, Gbit/s"),
                &samples[0],
            )
        };
        rows.push(row().compared_with("two containers", median(&samples[1])));
        rows.push(row().compared_with("HAProxy", median(&samples[2])));
    }
    Ok(format!(
        "{}\nVersions: arpanet2 {}, HAProxy {version}.\n",
        format_table("ingress", &rows, machine, rounds),
        cluster.version()?
    ))
}

fn start_container(hosts: &LabHosts, host: u8, name: &str, options: &str) -> Outcome<Namespace> {
    hosts.arpanet2(host, &format!("run --name {name} {options} sleep 36000"))?;
    let link = format!("exec {name} readlink /proc/self/ns/net");
    open_namespace(&hosts.arpanet2(host, &link)?)
}

/// Waits until the first host lists this number of public ports.
fn wait_for_ports(hosts: &LabHosts, count: u16) -> Outcome<()> {
    retry(TIMEOUT, || {
        let listed = hosts.arpanet2(1, "ingress")?.matches("/tcp").count();
        match listed == usize::from(count) {
            true => Ok(()),
            false => Err(Failure::new(format!("{listed} ports instead of {count}"))),
        }
    })
}

/// Starts HAProxy in TCP mode on the first host, and returns its version.
fn start_haproxy(hosts: &LabHosts) -> Outcome<String> {
    let config = format!(
        "global\n maxconn 256\nlisten server\n mode tcp\n bind :{HAPROXY_PORT}\n timeout connect 5s\n timeout client 60s\n \
         timeout server 60s\n server one {SERVER_IP}:{SERVER_PORT}\n"
    );
    let start = "/usr/sbin/haproxy -D -f /run/haproxy.cfg && /usr/sbin/haproxy -v";
    let version = hosts.shell(1, &format!("echo '{config}' > /run/haproxy.cfg && {start}"))?;
    Ok(version.split(' ').nth(2).unwrap_or_default().to_owned())
}

impl Route {
    fn listen(&self) -> Outcome<TcpListener> {
        let listener = self
            .server
            .run(|| TcpListener::bind((SERVER_IP, SERVER_PORT)))??;
        SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;
        Ok(listener)
    }

    /// Returns the client's and the server's end of a new connection.
    fn connect(&self) -> Outcome<(TcpStream, TcpStream)> {
        let listener = self.listen()?;
        let client = self
            .client
            .run(|| TcpStream::connect_timeout(&self.address, TIMEOUT))??;
        Ok((client, listener.accept()?.0))
    }

    fn gbit_per_second(&self, is_download: bool) -> Outcome<f64> {
        let (client, server) = self.connect()?;
        let ends = if is_download {
            (server, client)
        } else {
            (client, server)
        };
        Ok(measure_streams(&[ends], DURATION)?.gbit_per_second)
    }

    /// Each connection has one request and one response, and the server closes it.
    fn connections_per_second(&self) -> Outcome<f64> {
        let listener = self.listen()?;
        let serve = || {
            while let Ok((mut stream, _)) = listener.accept() {
                let _ = stream
                    .read_exact(&mut { MESSAGE })
                    .and_then(|()| stream.write_all(&MESSAGE));
            }
        };
        let started = Instant::now();
        let request_repeatedly = || -> io::Result<u32> {
            let mut count = 0;
            loop {
                let mut stream = TcpStream::connect_timeout(&self.address, TIMEOUT)?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                stream.write_all(&MESSAGE)?;
                if io::copy(&mut stream, &mut io::sink())? != MESSAGE.len() as u64 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                match started.elapsed() < DURATION {
                    true => count += 1,
                    false => return Ok(count),
                }
            }
        };
        let counts = thread::scope(|scope| {
            let clients = [(); CONCURRENT_CLIENTS].map(|()| {
                scope.spawn(serve);
                scope.spawn(|| self.client.run(request_repeatedly))
            });
            let counts = clients.map(thread::ScopedJoinHandle::join);
            // Ends the calls of `accept`.
            let _ = SockRef::from(&listener).shutdown(Shutdown::Both);
            counts
        });
        let mut total = 0;
        for count in counts {
            total += count.map_err(|_| Failure::new("a client has panicked"))???;
        }
        Ok(f64::from(total) / DURATION.as_secs_f64())
    }
}
