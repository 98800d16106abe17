//! Runs commands on a host.

use super::output::expect_success;
use super::{BINARY, DOCKER, ProcessOutput, TestLab, assert_contains, check_error};
use crate::waiting::wait_for_text;

/// A user without privileges.
const NOBODY: u32 = 65534;

/// Connects to an address with an ordinary socket, and with one that is bound to each link. Prints the successful attempts.
const CONNECT: &str = "
import socket, sys
for link in [None] + [name for _, name in socket.if_nameindex()]:
    with socket.socket() as connection:
        connection.settimeout(0.5)
        try:
            if link:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, link.encode())
            connection.connect((sys.argv[1], int(sys.argv[2])))
            print('by', link or 'any link')
        except OSError:
            pass
";

impl TestLab {
    /// Runs a command on a host.
    pub(crate) fn try_run_args(&self, host: &str, args: &[&str]) -> ProcessOutput {
        self.hosts.output(host, args).unwrap().into()
    }

    #[track_caller]
    pub(crate) fn run_args(&self, host: &str, args: &[&str]) -> String {
        expect_success(host, &args.join(" "), self.try_run_args(host, args))
    }

    /// Runs a command on a host. Single spaces separate its arguments.
    pub(crate) fn try_run(&self, host: &str, line: &str) -> ProcessOutput {
        self.try_run_args(host, &line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn run(&self, host: &str, line: &str) -> String {
        expect_success(host, line, self.try_run(host, line))
    }

    /// Runs a command as a user without privileges.
    pub(crate) fn try_run_as_nobody(&self, host: &str, args: &[&str]) -> ProcessOutput {
        let command = self.hosts.command(host, NOBODY, args);
        command.unwrap().output().unwrap().into()
    }

    #[track_caller]
    pub(crate) fn shell(&self, host: &str, script: &str) -> String {
        self.run_args(host, &["sh", "-c", script])
    }

    /// Runs the Docker client on a host.
    pub(crate) fn try_docker(&self, host: &str, line: &str) -> ProcessOutput {
        let args = std::iter::once(DOCKER).chain(line.split_whitespace());
        self.try_run_args(host, &args.collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn docker(&self, host: &str, line: &str) -> String {
        expect_success(host, line, self.try_docker(host, line))
    }

    /// Starts a container with the Docker client that provides a service in the network 10.1.0.0/16. It serves the files of /bin.
    #[track_caller]
    pub(crate) fn docker_run_web(&self, host: &str, name: &str, service: &str) {
        let labels = format!(
            "--label arpanet.net=10.1.0.0/16 --label arpanet.service={service} --label arpanet.port=80"
        );
        let command = "arpanet2-lab httpd -f -p 80 -h /bin";
        self.docker(host, &format!("run -d --name {name} {labels} {command}"));
    }

    /// Starts a container with the Docker client that only sleeps.
    #[track_caller]
    pub(crate) fn docker_run_idle(&self, host: &str, name: &str, options: &str) {
        let line = format!("run -d --name {name} {options} arpanet2-lab sleep 3600");
        self.docker(host, &line);
    }

    /// Creates a network of the Docker driver, and waits until all engines have it.
    #[track_caller]
    pub(crate) fn create_docker_network(&self, host: &str, name: &str, subnet: &str) {
        let create = "network create -d arpanet --ipam-driver arpanet --subnet";
        self.docker(host, &format!("{create} {subnet} {name}"));
        for host in self.hosts.status().unwrap() {
            wait_for_text(name, || self.docker(&host.name, "network ls"));
        }
    }

    /// Starts a process that provides a service in the network 10.1.0.0/16. It responds with "hello from NAME".
    #[track_caller]
    pub(crate) fn run_hello(&self, host: &str, name: &str, service: &str) {
        let options = format!("--net 10.1.0.0/16 --service {service} --port 80 --name {name}");
        self.arpanet2(host, &format!("run {options} {BINARY} hello --port 80"));
    }

    /// Runs `arpanet2 doctor`, which must have this exit code and print all these texts.
    #[track_caller]
    pub(crate) fn expect_findings(&self, host: &str, exit_code: i32, texts: &[&str]) {
        let doctor = self.try_arpanet2(host, "doctor");
        assert_eq!(doctor.code, Some(exit_code), "{doctor:?}");
        assert_contains(&doctor.out, texts);
    }

    /// Waits until a Docker container has an address that starts with this text.
    #[track_caller]
    pub(crate) fn wait_for_container_address(&self, host: &str, name: &str, prefix: &str) {
        let addresses = || self.docker(host, &format!("exec {name} ip -4 -o addr"));
        wait_for_text(&format!("inet {prefix}"), addresses);
    }

    pub(crate) fn try_arpanet2(&self, host: &str, line: &str) -> ProcessOutput {
        self.try_run(host, &format!("{BINARY} {line}"))
    }

    #[track_caller]
    pub(crate) fn arpanet2(&self, host: &str, line: &str) -> String {
        let output = self.try_arpanet2(host, line);
        let log = || self.log(host);
        assert!(output.is_success(), "{host}: {line}: {output:?}\n{}", log());
        output.out
    }

    /// Runs `arpanet2`, which must fail with this exit code, a hint, and an error that contains all these texts.
    #[track_caller]
    pub(crate) fn expect_error(&self, host: &str, line: &str, exit_code: i32, texts: &[&str]) {
        check_error(&self.try_arpanet2(host, line), line, exit_code, texts);
    }

    /// Connects to an address as a user without privileges, also through each link of the host. Returns the successful attempts.
    #[track_caller]
    pub(crate) fn connect_as_nobody(&self, host: &str, ip: &str, port: u16) -> String {
        let args = ["/usr/bin/python3", "-c", CONNECT, ip, &port.to_string()];
        expect_success(host, ip, self.try_run_as_nobody(host, &args))
    }
}
