//! The label `arpanet.url`, with Caddy as the proxy and Pebble as the issuer. The application is `fixtures/https`.

mod applications;
mod certificates;
mod changes;
mod kept_logs;
mod readiness;
mod request_log;
mod requests;
mod routing;
mod wildcards;

use std::ops::Deref;
use std::time::Duration;

use super::project::{Compose, Project, conda_program};
use super::wait_for_all_engines;
use crate::test_lab::TestLab;
use crate::waiting::{TIMEOUT, wait_for_within};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fixtures/https");
/// The host of the clients and of the issuer, which is outside of the cluster.
const OUTSIDE: &str = "node4";
const ADDRESSES: [&str; 3] = ["192.168.8.120", "192.168.8.121", "192.168.8.122"];
const SHOP: &str = "shop.example.com";
pub(super) const LONG_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// Gives the engine of `node1` the proxy's default image.
pub(crate) fn import_caddy(lab: &TestLab) {
    let caddy = conda_program("caddy");
    lab.run(
        "node1",
        &format!("{FIXTURE}/import-caddy {}", caddy.display()),
    );
}

/// Starts the issuer on the fourth host, and makes it that of the cluster.
pub(super) fn start_issuer(project: &Project, lifetime: Duration) {
    start_issuer_with(project, lifetime, "");
}

/// With an empty `dns_server`, the issuer reads `/etc/hosts`.
fn start_issuer_with(project: &Project, lifetime: Duration, dns_server: &str) {
    let (seconds, root) = (lifetime.as_secs(), project.path("issuer.pem"));
    project.run(
        OUTSIDE,
        &format!("{FIXTURE}/start-issuer 192.168.8.123 {seconds} {dns_server}"),
    );
    let issuer = "--issuer https://192.168.8.123:14000/dir";
    project.lab.arpanet2(
        "node2",
        &format!("https set {issuer} --issuer-root {}", root.display()),
    );
}

/// A cluster of three nodes with an issuer. The application's files are in the project's directory, and it does not run yet.
struct Site(Project);

impl Deref for Site {
    type Target = Project;

    fn deref(&self) -> &Project {
        &self.0
    }
}

impl Site {
    /// `lab` has four hosts. `lifetime` is that of each certificate.
    fn new(compose: Compose, lab: TestLab, lifetime: Duration) -> Self {
        let site = Self::without_issuer(compose, lab);
        start_issuer(&site, lifetime);
        site.point(&["node1", "node2", "node3", OUTSIDE], SHOP, ADDRESSES[2]);
        site
    }

    fn without_issuer(compose: Compose, lab: TestLab) -> Self {
        lab.create_cluster();
        wait_for_all_engines(&lab);
        import_caddy(&lab);
        let site = Self(Project::with_cluster(compose, lab));
        site.run("node1", &format!("cp -r {FIXTURE}/. ."));
        site
    }

    /// Sets the address of a name on some hosts.
    fn point(&self, hosts: &[&str], name: &str, address: &str) {
        let script = format!(
            "others=$(grep -v ' {name}$' /etc/hosts); printf '%s\n' \"$others\" '{address} {name}' >/etc/hosts"
        );
        for host in hosts {
            self.lab.shell(host, &script);
        }
    }

    /// Writes the file of a project with one service, and returns its `up`. The service uses the application's image.
    fn other_project(&self, name: &str, settings: &str) -> String {
        let web = format!("image: shop-web, environment: {{VERSION: {name}}}, {settings}");
        let file = format!("name: {name}\nservices: {{web: {{{web}}}}}");
        std::fs::write(self.path(&format!("{name}.yaml")), file).unwrap();
        format!("docker compose -f {name}.yaml up -d")
    }

    /// Returns the options with which curl connects to an address, and trusts the issuer.
    fn via(&self, address: &str) -> String {
        let root = self.path("root.pem");
        format!("--cacert {} --connect-to ::{address}:", root.display())
    }

    /// Returns the output of curl for a request to an address, or its error.
    fn get(&self, address: &str, arguments: &str) -> String {
        let curl = format!("curl -sS -m 20 {} {arguments}", self.via(address));
        self.run(OUTSIDE, &format!("{curl} 2>&1 || true"))
    }

    /// Waits until a URL has this response at each address.
    #[track_caller]
    fn wait_for_page(&self, addresses: &[&str], arguments: &str, expected: &str) {
        for address in addresses {
            wait_for_within(
                &format!("{expected} from {arguments} at {address}"),
                TIMEOUT * 3,
                || self.get(address, arguments),
                |page| page == expected,
            );
        }
    }

    /// Returns the serial number of the certificate that an address presents, or nothing unless that is valid.
    fn serial(&self, address: &str, name: &str) -> String {
        let options = "-CAfile root.pem -verify_return_error";
        let connect = format!("openssl s_client {options} -connect {address}:443");
        let script = format!(
            "timeout 5 {connect} -servername {name} </dev/null | openssl x509 -noout -serial"
        );
        self.try_run(OUTSIDE, &script).out
    }

    /// Returns the number of certificates that the issuer has signed.
    fn issued(&self) -> usize {
        self.logged("Issued certificate serial")
    }

    /// Returns how often the issuer's log has a text.
    fn logged(&self, text: &str) -> usize {
        let log = std::fs::read_to_string(self.path("pebble.log")).unwrap();
        log.matches(text).count()
    }
}
