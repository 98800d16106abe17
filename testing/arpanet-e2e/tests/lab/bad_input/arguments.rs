//! Invalid arguments.

use super::expect_rejection;
use crate::test_lab::TestLab;

#[arpanet_live::needs(root)]
#[test]
fn rejects_invalid_arguments_with_valid_examples() {
    let lab = TestLab::start(1);
    let expect = |line: &str, texts: &[&str]| {
        expect_rejection(&lab, "node1", line, 2, texts);
    };
    for address in ["0.0", "255.255"] {
        let texts = [address, "reserved", "broadcast"];
        expect(&format!("boot {address} Apples"), &texts);
    }
    for address in ["1", "256.1", "01.2", "1.2.3", "+1.2", "a.b"] {
        let texts = [address, "is not a node address", "2.12"];
        expect(&format!("boot {address} Apples"), &texts);
    }
    for (line, texts) in [
        (
            "server 0.2 Apples 0.1",
            ["IP of the seed 0.1 is missing", ""],
        ),
        (
            "server 0.2 0.1 192.168.8.120 Apples",
            ["password must precede", "server 0.2 PASSWORD 0.1 SEED-IP"],
        ),
        (
            "client 0.2 Apples node1 192.168.8.120",
            ["node1", "not its name"],
        ),
        (
            "boot 0.1 --password-file /dev/zero",
            ["/dev/zero", "limit of 64 KiB"],
        ),
        ("--config /dev/zero status", ["/dev/zero", "limit of 1 MiB"]),
        ("boot 0.1", ["no password", "ARPANET2_PASSWORD"]),
        ("boot 0.1 ", ["1 to 1,024 bytes", ""]),
        (
            "server 0.1 Apples 0.1 192.168.8.120",
            ["0.1 is both this node and its seed", ""],
        ),
        (
            "server 0.2 Apples 0.300 192.168.8.120",
            ["0.300", "is not a node address"],
        ),
        (
            "server 0.2 Apples 0.1 nowhere",
            ["nowhere", "192.168.8.120:51820"],
        ),
        (
            "boot --dns consul 0.1 Apples",
            ["--dns consul requires", "--discovery consul"],
        ),
        (
            "boot 0.1 Apples --overlay wireguard --weave-password Pears",
            ["--weave-password requires", "--overlay weave"],
        ),
    ] {
        expect(line, &texts);
    }

    let long = "a".repeat(64);
    for name in ["my_host", "-a", "a-", "a.b", &long] {
        let boot = format!("boot 0.1 Apples --name={name}");
        expect(&boot, &[name, "DNS label", "--name"]);
        // These arguments are also checked while no agent runs.
        for line in [
            format!("register --port 80 -- {name}"),
            format!("run --service={name} -- true"),
        ] {
            expect(&line, &[name, "DNS label"]);
        }
    }
    for (network, reason) in [
        ("192.168.0.0/16", "outside the application range"),
        ("10.0.0.0/12", "prefix length of 16 to 30"),
        ("10.1.0.0/31", "prefix length of 16 to 30"),
        ("10.241.0.0/16", "system subnet 10.241.0.0/16"),
        ("10.253.0.0/16", "system subnet 10.253.0.0/16"),
        ("10.255.3.0/24", "system subnet 10.255.0.0/16"),
        ("10.240.0.0/12", "prefix length of 16 to 30"),
        ("sh!op", "is not a network"),
    ] {
        for line in [
            format!("networks create shop {network}"),
            format!("run --net {network} -- true"),
        ] {
            expect(&line, &[network, reason, "10."]);
        }
    }
    for (line, texts) in [
        (
            "networks create shop 10.1.1.0/16",
            ["host bits", "10.1.0.0/16"],
        ),
        (
            "run --net 10.254.0.5/16 -- true",
            ["10.254.0.5", "10.240.255.255"],
        ),
        ("run --net 10.0.0.0/8 -- true", ["10.0.0.0", "10.0.0.0/8"]),
    ] {
        expect(line, &texts);
    }
}
