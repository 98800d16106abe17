use super::*;
use crate::cluster::claims::{ClaimIndex, LocalClaims};
use crate::cluster::containers::LocalContainers;
use crate::network::NetworkSettings;
use crate::{AppNet, Claim, ErrorKind};

#[test]
fn a_host_uses_only_one_of_two_networks_with_the_same_subnet() {
    let (net, node): (AppNet, _) = ("10.1.0.0/16".parse().unwrap(), "0.1".parse().unwrap());
    let mut networks = Networks::default();
    for name in ["shop", "blog"] {
        networks
            .insert(node, name, net, NetworkSettings::default())
            .unwrap();
    }
    let mut bindings = Bindings {
        networks: &mut networks,
        claims: &mut ClaimIndex::default(),
        local_claims: &LocalClaims::default(),
        containers: &LocalContainers::default(),
    };
    let mut of_blog = Claim::new(
        "10.1.0.5/16".parse().unwrap(),
        node,
        "web".parse().unwrap(),
        1,
    );
    of_blog.network = Some("blog".to_owned());

    let starting = bindings.bind(net, "shop").unwrap();
    assert_eq!(
        bindings.bind(net, "blog").unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert!(bindings.networks.is_foreign(&of_blog));
    drop(starting);
    bindings.bind(net, "blog").unwrap();
    assert!(!bindings.networks.is_foreign(&of_blog));
}
