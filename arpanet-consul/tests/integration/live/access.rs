//! ACL tokens and TLS certificates.

use std::path::Path;
use std::process::Command;

use arpanet_consul::{AclToken, ConsulConfig, ConsulDiscovery, ConsulKeyValue, TlsConfig};
use arpanet_core::kv::KeyValue;
use arpanet_core::{Discovery, ErrorKind};
use serde_json::json;

use crate::consul_cluster;
use crate::consul_cluster::{ConsulCluster, consul_program};

const MANAGEMENT: &str = "8f4b2b5c-6f0e-4a53-9d34-0a3c5c0d9a11";

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn rejects_unknown_and_unauthorized_tokens() {
    let acl = json!({
        "enabled": true,
        "default_policy": "deny",
        "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT, "default": ""},
    });
    let cluster = ConsulCluster::with_token(1, json!({ "acl": acl }), MANAGEMENT).await;
    let config = cluster.agents[0].client_config();
    let with = |token: Option<&str>| {
        let mut config = config.clone();
        config.token = token.map(AclToken::new);
        config.sync_timeout_ms = 5_000;
        config
    };
    let membership = &consul_cluster::memberships(1)[0];
    for (token, kind) in [
        (None, ErrorKind::PermissionDenied),
        (
            Some("c0ffee00-0000-0000-0000-000000000000"),
            ErrorKind::Unauthenticated,
        ),
    ] {
        let discovery = ConsulDiscovery::new(with(token)).unwrap();
        let start_error = discovery.start(membership).await.unwrap_err();
        let kv = ConsulKeyValue::new(with(token)).unwrap();
        let put_error = kv.put(&"a".parse().unwrap(), "1".into()).await.unwrap_err();
        for error in [start_error, put_error] {
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.hint().unwrap().contains("ACL token"));
            let debug_output = format!("{error:?}");
            assert!(
                !token.is_some_and(|token| debug_output.contains(token)),
                "{debug_output}"
            );
        }
    }
    let discovery = ConsulDiscovery::new(with(Some(MANAGEMENT))).unwrap();
    discovery.start(membership).await.unwrap();
    let kv = ConsulKeyValue::new(with(Some(MANAGEMENT))).unwrap();
    kv.put(&"a".parse().unwrap(), "1".into()).await.unwrap();
}

/// Creates an authority, a server certificate and a client certificate with Consul's own commands.
fn create_certificates(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    for line in [
        "tls ca create",
        "tls cert create -server -additional-ipaddress 10.253.0.1",
        "tls cert create -client",
    ] {
        let output = Command::new(consul_program().unwrap())
            .args(line.split(' '))
            .current_dir(directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn both_sides_verify_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let (trusted, untrusted) = (directory.path().join("own"), directory.path().join("other"));
    create_certificates(&trusted);
    create_certificates(&untrusted);
    let config = json!({
        "ports": {"https": 8501, "dns": -1, "serf_wan": -1, "grpc": -1},
        "client_addr": "10.253.0.1",
        "ca_file": trusted.join("consul-agent-ca.pem"),
        "cert_file": trusted.join("dc1-server-consul-0.pem"),
        "key_file": trusted.join("dc1-server-consul-0-key.pem"),
        "verify_incoming_https": true,
    });
    let cluster = ConsulCluster::with_config(1, 0, config).await;

    let with_ca = |directory: &Path| TlsConfig::default().ca(directory.join("consul-agent-ca.pem"));
    let with_certificate = |tls: TlsConfig, directory: &Path| {
        let key = directory.join("dc1-client-consul-0-key.pem");
        tls.certificate(directory.join("dc1-client-consul-0.pem"), key)
    };
    let get = |address: &str, tls: TlsConfig| {
        let config = ConsulConfig::default().address(address).tls(tls);
        cluster.agents[0].run_in_namespace(async move || {
            let kv = ConsulKeyValue::new(config).unwrap();
            kv.get(&"a".parse().unwrap()).await
        })
    };
    let https = "https://10.253.0.1:8501";
    let valid = with_certificate(with_ca(&trusted), &trusted);
    assert_eq!(get(https, valid.clone()).unwrap(), None);
    let with_name = |name| valid.clone().server_name(name);
    assert_eq!(get(https, with_name("server.dc1.consul")).unwrap(), None);
    for tls in [
        with_certificate(with_ca(&untrusted), &trusted),
        with_name("server.dc9.consul"),
        with_ca(&trusted),
        with_certificate(with_ca(&trusted), &untrusted),
    ] {
        let error = get(https, tls.clone()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{tls:?} {error}");
        assert!(error.to_string().contains("certificate"), "{error}");
        assert!(error.hint().unwrap().contains("tls.ca"));
    }
    let error = get("http://10.253.0.1:8501", TlsConfig::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Incompatible, "{error:?}");
    let error = get("https://10.253.0.1:8300", valid).unwrap_err();
    let kinds = [ErrorKind::Incompatible, ErrorKind::Unavailable];
    assert!(kinds.contains(&error.kind()), "{error:?}");
}
