//! Tests of containers with network interfaces.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;

use arpanet_core::runtime::{Container, ContainerSpec, ExecSpec, RestartPolicy, Runtime};
use arpanet_netlink::{Namespace, VethEnd};
use arpanet_process::ProcessRuntime;
use arpanet_testkit::waiting::wait_until;

use crate::exec::run_command;
use crate::fixture::{ProcessFixture, TIMEOUT, name, namespace_path};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![attached_containers_reach_each_other];

/// Argument that makes this binary a server, or a client if a server's address follows.
pub(crate) const HELLO_ARGUMENT: &str = "hello-of-the-live-tests";

/// The server sends its host name to one client and exits. The client prints what it receives.
pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    match arguments {
        [] => {
            let (mut client, _) = TcpListener::bind("0.0.0.0:80").unwrap().accept().unwrap();
            let host_name = nix::unistd::gethostname().unwrap();
            client
                .write_all(host_name.to_str().unwrap().as_bytes())
                .unwrap();
        }
        [server, ..] => {
            let Ok(mut server) = TcpStream::connect((server.to_str().unwrap(), 80)) else {
                return ExitCode::FAILURE;
            };
            let mut received = String::new();
            server.read_to_string(&mut received).unwrap();
            println!("{received}");
        }
    }
    ExitCode::SUCCESS
}

fn hello_command(address: Option<&str>) -> Vec<String> {
    let program = std::env::current_exe().unwrap();
    let arguments = [program.to_str().unwrap(), HELLO_ARGUMENT]
        .into_iter()
        .chain(address);
    arguments.map(str::to_owned).collect()
}

/// Runs clients in a container until one reaches the server, and returns what it received.
async fn request_hello(runtime: &ProcessRuntime, container: &str, server: &str) -> String {
    let mut received = String::new();
    wait_until("the server responds", TIMEOUT, async || {
        let spec = ExecSpec::new(hello_command(Some(server)));
        let (out, err, code) = run_command(runtime, container, &spec).await;
        received.extend([out, err]);
        code == 0
    })
    .await;
    received
}

async fn attached_containers_reach_each_other(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let create = async |container: &str, command: Vec<String>| {
        let mut spec = ContainerSpec::command(command).named(name(container));
        spec.restart = RestartPolicy::Always;
        runtime.create(&spec).await.unwrap()
    };
    let sleep = ["sleep", "1000"].map(str::to_owned).to_vec();
    let client = create("one", sleep).await;
    let server = create("two", hello_command(None)).await;
    let namespace = |container: &Container| Namespace::open(namespace_path(container)).unwrap();
    let (client_namespace, server_namespace) = (namespace(&client), namespace(&server));
    let links = client_namespace.netlink().unwrap();
    let ends = [
        VethEnd::new("eth0", &client_namespace),
        VethEnd::new("eth0", &server_namespace),
    ];
    links.add_veth(&ends[0], &ends[1]).await.unwrap();
    for (namespace, address) in [
        (&client_namespace, "10.1.0.1/16"),
        (&server_namespace, "10.1.0.2/16"),
    ] {
        let links = namespace.netlink().unwrap();
        let address = address.parse().unwrap();
        links.add_address("eth0", address).await.unwrap();
        links.set_link_up("eth0", true).await.unwrap();
    }
    // Interfaces that were attached before the start are available to the command, also after restarts.
    runtime.start(&client.name).await.unwrap();
    runtime.start(&server.name).await.unwrap();
    for _ in 0..3 {
        assert_eq!(request_hello(&runtime, "one", "10.1.0.2").await, "two\n");
    }
}
