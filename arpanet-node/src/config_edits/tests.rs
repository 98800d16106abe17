use super::*;
use crate::config::settings::{RuntimeKind, TunnelMode};

/// A member that restarts with different configurations.
struct Member {
    node: NodeSpec,
    flags: Flags,
}

impl Member {
    fn boot(config: &str, apply_flags: impl FnOnce(&mut NodeSpec)) -> Self {
        let mut node = NodeSpec {
            address: "0.1".parse().unwrap(),
            name: "node1".parse().unwrap(),
            advertise: None,
            settings: serde_json::from_str(r#"{"port":51820}"#).unwrap(),
        };
        apply_flags(&mut node);
        let flags = find_flags(&toml::from_str(config).unwrap(), &node);
        Self { node, flags }
    }

    /// Returns the warnings.
    async fn restart(&mut self, config: &str) -> String {
        let config = toml::from_str(config).unwrap();
        let edits = edit_node(&config, &mut self.node, &mut self.flags).await;
        let warnings: Vec<_> = edits.iter().map(ConfigEdit::warning).collect();
        warnings.join("\n")
    }
}

#[tokio::test]
async fn follows_the_configuration_and_returns_to_the_default() {
    let mut member = Member::boot("", |_| {});
    assert_eq!(member.restart("name = 'Node1'\nport = 51820").await, "");
    let config = "tunnel = 'user'\nadvertise = '2001:DB8::1'";
    let warnings = member.restart(config).await;
    assert!(warnings.contains("tunnel changes from auto to user"));
    assert_eq!(member.node.advertise, "[2001:db8::1]:51820".parse().ok());
    assert_eq!(member.restart(config).await, "");
    member.restart("advertise = 'node1.example:7'").await;
    assert_eq!(member.node.settings.tunnel, TunnelMode::Auto);
    assert_eq!(member.node.advertise, None);
    assert_eq!(
        member.node.settings.advertised_name.unwrap(),
        "node1.example:7"
    );
}

#[tokio::test]
async fn keeps_flags_until_the_file_gets_another_value() {
    let flag = |node: &mut NodeSpec| node.settings.tunnel = TunnelMode::User;
    let mut member = Member::boot("", flag);
    assert_eq!(member.restart("").await, "");
    assert_eq!(member.node.settings.tunnel, TunnelMode::User);
    member.restart("tunnel = 'auto'").await;
    assert_eq!(member.node.settings.tunnel, TunnelMode::Auto);

    let mut member = Member::boot("tunnel = 'auto'", flag);
    for _ in 0..2 {
        let warning = member.restart("tunnel = 'auto'").await;
        assert!(warning.contains("once without the line"), "{warning}");
    }
    assert_eq!(member.restart("").await, "");
    assert_eq!(member.node.settings.tunnel, TunnelMode::User);
    member.restart("tunnel = 'auto'").await;
    assert_eq!(member.node.settings.tunnel, TunnelMode::Auto);
}

#[test]
fn moves_only_an_advertised_port_that_was_the_node_s() {
    for (before, after) in [
        ("192.0.2.7:1", "192.0.2.7:51820"),
        ("192.0.2.7:21", "192.0.2.7:21"),
    ] {
        let mut node = Member::boot("", |node| node.advertise = before.parse().ok()).node;
        assert_eq!(setting::follow_port(&mut node, 1), before != after);
        assert_eq!(node.advertise, after.parse().ok());
    }
}

#[tokio::test]
async fn reports_what_cannot_change_at_each_start() {
    let mut member = Member::boot("", |node| node.settings.runtime = RuntimeKind::Docker);
    let original = member.node.settings.clone();
    for (config, expected) in [
        ("name = 'other'", "again with --name other"),
        ("name = 'my_host'", "not a valid node name"),
        ("advertise = '0.1'", "no address that other nodes can use"),
        ("port = 0", "choose another port"),
        ("runtime = 'process'", "again with --runtime process"),
        ("stack = 'classic'", "new cluster with --overlay weave"),
        (
            "discovery = 'consul'",
            "new cluster with --discovery consul",
        ),
        ("dns = 'consul'", "requires the service discovery consul"),
    ] {
        for _ in 0..2 {
            let warnings = member.restart(config).await;
            assert!(warnings.contains(expected), "{warnings}");
        }
        assert_eq!(member.node.settings, original);
    }
    assert_eq!(member.restart("").await, "");
}
