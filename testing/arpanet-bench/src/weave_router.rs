//! Weave routers without arpanet2.

use std::io::{self, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry};
use crate::system::{System, SystemKind};

/// The router's files on each host.
const DIRECTORY: &str = "/run/bench-weave";
const FIRST_ROUTER: &str = "0a:00:00:00:00:01";
const START_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct WeaveRouter {
    pub(crate) hosts: Arc<LabHosts>,
    pub(crate) program: PathBuf,
}

impl WeaveRouter {
    /// Starts a router, and waits until it responds and has a route to the first one.
    fn start(&self, host: u8, peer: &str) -> Outcome<()> {
        let (program, ip) = (self.program.display(), LabHosts::ip(host));
        let script = format!(
            "mkdir {DIRECTORY} && cd {DIRECTORY} && export WEAVE_PASSWORD=Pears CHECKPOINT_DISABLE=1 && \
             {{ {program} --host {ip} --port 6783 --name 0a:00:00:00:00:0{host} --nickname node{host} --weave-bridge weave \
             --datapath datapath --no-fastdp --docker-api '' --db-prefix {DIRECTORY}/weave --ipalloc-range '' --no-dns \
             --http-addr 127.0.0.1:6784 --status-addr '' {peer} >log 2>&1 & }} && echo $! > pid"
        );
        self.hosts.shell(host, &script)?;
        let namespace = self.hosts.namespace(host)?;
        retry(START_TIMEOUT, || {
            let mut stream = namespace.run(|| TcpStream::connect("127.0.0.1:6784"))??;
            stream.write_all(b"GET /report HTTP/1.0\r\nAccept: application/json\r\n\r\n")?;
            let response = io::read_to_string(stream)?;
            let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
            let router = &serde_json::from_str::<serde_json::Value>(body)?["Router"];
            let mut routes = router["UnicastRoutes"].as_array().into_iter().flatten();
            match host == 1 || routes.any(|route| route["Dest"] == FIRST_ROUTER) {
                true => Ok(()),
                false => Err(Failure::new("there is no route to the first router")),
            }
        })
    }
}

impl System for WeaveRouter {
    fn kind(&self) -> SystemKind {
        SystemKind::WeaveRouter
    }

    fn create_cluster(&self) -> Outcome<()> {
        self.start(1, "")
    }

    fn join(&self, host: u8) -> Outcome<()> {
        self.start(host, &LabHosts::ip(1).to_string())
    }

    fn remove_cluster(&self) -> Outcome<()> {
        self.hosts.shell_on_all(&format!(
            "pid=$(cat {DIRECTORY}/pid); kill -9 $pid; while test -e /proc/$pid; do sleep 0.01; done; rm -r {DIRECTORY}; \
             ip link del weave; ip link del vethwe-bridge; iptables -F; iptables -t nat -F; iptables -X; iptables -t nat -X; true"
        ))
    }
}
