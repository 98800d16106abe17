//! Code that was written against the first release. It uses each name that has been renamed since.
#![allow(deprecated)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::admission::{
    Admission, ClusterKey, Credential, Gatekeeper, Holdings, Keys, MembershipStore, NoStore,
};
use arpanet_core::claim::Holders;
use arpanet_core::cluster::{Catalogue, ClusterEvent, Facility, FacilityContext, Network};
use arpanet_core::discovery::{DiscoveryCapabilities, Member, Spread, heard_of};
use arpanet_core::health::HttpAnswer;
use arpanet_core::kv::Held;
use arpanet_core::label::{self, Wants};
use arpanet_core::mock::{
    MockAdmission, MockDatagrams, MockDiscovery, MockFacility, MockGatekeeper, MockOverlay,
};
use arpanet_core::overlay::{Announcement, OverlayCapabilities, PeerSpec, Plug, Plugged};
use arpanet_core::roster::{Identity, Merged, Role};
use arpanet_core::runtime::{
    Check, Container, ContainerSpec, HostEngine, HostProgram, LogOptions, Pull, PullPhase,
    PullProgress, PulledImage, Resolver,
};
use arpanet_core::why::{self, Outcome, Situation, Stage, Step};
use arpanet_core::{
    AppAddr, Claim, Cluster, Datagrams, Discovery, Error, ErrorKind, NodeAddr, Overlay, Plane,
    Result, Roster, RosterEntry,
};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{
    boot, builder, name, net, password, received, stored, three_nodes, web,
};

fn node(text: &str) -> NodeAddr {
    text.parse().unwrap()
}

fn addr() -> AppAddr {
    "10.1.0.5/16".parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn cluster() {
    let (world, [one, two, three]) = three_nodes().await;
    assert_eq!(two.me(), node("0.2"));
    assert_eq!(one.alive(), [one.me(), two.me(), three.me()]);
    let shop = one.create_network("shop".parse().unwrap(), Some(net()));
    let shop: Network = shop.await.unwrap();
    let container = two.run(&web("w")).await.unwrap();
    world.settle().await;

    let ip = Cluster::addresses(&container)[0].ip();
    let catalogue: Catalogue = one.catalogue().await.unwrap();
    assert!(catalogue.instances.iter().any(|instance| instance.ip == ip));
    assert!(two.unwell().is_empty());
    let (_, found) = why::name("web", Some(net()), &catalogue.instances);
    assert_eq!(found, Some(ip));
    let mut situation: Situation = one.situation().await.unwrap();
    let sender = one.reserve(net(), None).await.unwrap();
    assert_eq!(one.reserved(), [sender]);
    situation.hold(sender, one.me(), name("sender"));
    let steps: Vec<Step> = why::packet(&situation, sender.ip(), ip);
    assert!(steps.iter().any(|step| step.stage == Stage::Claim));
    assert!(steps.iter().all(|step| step.outcome != Outcome::Stops));
    one.release(sender).await.unwrap();
    world.settle().await;

    assert!(!one.free_network().unwrap().overlaps(shop.net));
    assert!(one.require_apart("10.1.7.0/24".parse().unwrap()).is_err());
    two.require_unused_elsewhere(net()).unwrap();
    let used = one.require_unused_elsewhere(net()).unwrap_err();
    assert_eq!(used.kind(), ErrorKind::Conflict);

    three.resign().await.unwrap();
    world.settle().await;
    assert_eq!(one.alive(), [one.me(), two.me()]);

    let credential = Credential::from_bytes(vec![1; Credential::MAX]).unwrap();
    let membership = stored(&world, "0.1").with_credential(Some(credential.clone()));
    let keys: Keys = membership.keys();
    assert_eq!(keys, Keys::new(keys.key.clone(), Some(credential)));
    let key: ClusterKey = keys.key.clone().covering(7).with_password(3);
    assert_eq!((key.rank().0, key.password_key_id), (7, 3));
}

#[tokio::test(start_paused = true)]
async fn facility() {
    let mut facility = MockFacility::new();
    facility.expect_name().return_const("test");
    facility
        .expect_start()
        .returning(|context: &FacilityContext| {
            context.trouble("slow");
            Ok(())
        });
    let facility: Arc<dyn Facility> = Arc::new(facility);
    let store: Arc<dyn MembershipStore> = Arc::new(NoStore);
    let world = World::new(1);
    let builder = builder(&world, "0.1").store(store).seed(7);
    let cluster = builder.facility(facility).build().unwrap();
    let mut events = cluster.events();
    boot(&world, cluster).await;
    let message = "slow".to_owned();
    assert!(Vec::from_iter(received(&mut events)).contains(&ClusterEvent::Warning { message }));
}

/// A mock fails if a call and its expectation do not reach the same method.
#[tokio::test]
async fn methods_of_traits() {
    let peer = node("0.2");
    let mut overlay = MockOverlay::new();
    overlay.expect_allow_wide().once().returning(|_| Ok(()));
    overlay.expect_expose().once().returning(|_| Ok(()));
    overlay.expect_forget().once().returning(|_| Ok(()));
    overlay.expect_hide().once().returning(|_| Ok(()));
    overlay.expect_nudge().once().returning(|_| Ok(()));
    let link = Plugged::new("eth1".to_owned(), [2; 6]);
    overlay.expect_plug().once().return_once(|_| Ok(link));
    overlay.expect_plugged().once().returning(|| Ok(Vec::new()));
    overlay.expect_unplug().once().returning(|_| Ok(()));
    let overlay: Arc<dyn Overlay> = Arc::new(overlay);
    overlay.allow_wide(&[]).await.unwrap();
    overlay.expose(Plane::Docker).await.unwrap();
    overlay.forget(peer).await.unwrap();
    overlay.hide(Plane::Docker).await.unwrap();
    overlay.nudge(peer).await.unwrap();
    let plug = Plug::new("e1".parse().unwrap(), addr());
    overlay.plug(&plug).await.unwrap();
    overlay.plugged().await.unwrap();
    overlay.unplug(&plug.id).await.unwrap();

    let mut discovery = MockDiscovery::new();
    discovery.expect_forget().once().returning(|_| Ok(()));
    discovery
        .expect_start_on_overlay()
        .once()
        .returning(|_| Ok(()));
    let spread = Spread::unconfirmed_by(BTreeSet::from([peer]));
    discovery
        .expect_turn_over()
        .once()
        .return_once(|_| Ok(spread));
    let discovery: Arc<dyn Discovery> = Arc::new(discovery);
    discovery.forget(peer).await.unwrap();
    discovery.start_on_overlay(false).await.unwrap();
    discovery.turn_over(None).await.unwrap();

    let unsupported = || Error::unsupported("the mock", "do this");
    let mut admission = MockAdmission::new();
    admission
        .expect_credential()
        .once()
        .returning(move |_| Err(unsupported()));
    admission
        .expect_found()
        .once()
        .returning(move |_, _| Err(unsupported()));
    let admission: Arc<dyn Admission> = Arc::new(admission);
    let (password, me) = (
        password("Apples"),
        World::new(1).node_info("0.1", Role::Boot),
    );
    admission.credential(&password).await.unwrap_err();
    admission.found(&password, &me).await.unwrap_err();

    let _: Arc<dyn Gatekeeper> = Arc::new(MockGatekeeper::new());
    let _: Arc<dyn Datagrams> = Arc::new(MockDatagrams::new());
}

/// The remaining names need only to compile.
#[allow(dead_code, unused_imports)]
async fn other_paths(engine: &dyn HostEngine, _: Held, _: Holdings) -> Result<String> {
    use arpanet_core::addr::Plane::Docker;
    use arpanet_core::admission::MockGatekeeper;
    use arpanet_core::cluster::MockFacility;
    use arpanet_core::transport::{Datagrams, MockDatagrams};
    const _: LogOptions = LogOptions::all()
        .tail(1)
        .follow()
        .since(SystemTime::UNIX_EPOCH);
    let _: Resolver = Resolver::new([]);
    engine.words("name").await
}

#[test]
fn the_oldest_claim_holds_an_address() {
    let claim = |at, time| Claim::new(addr(), node(at), name("c"), time);
    let [first, second, third] = [claim("0.3", 1), claim("0.1", 2), claim("0.2", 2)];
    assert!(first.seniority(&second).is_lt());
    let holders = Holders::resolve([&third, &first, &second, &third, &first].map(Claim::clone));
    assert_eq!(holders.holder(addr().ip()), Some(&first));
    assert_eq!(holders.older_than(&third), Some(&first));
    assert_eq!(holders.older_than(&first), None);
    itertools::assert_equal(holders.winners(), [&first]);
    itertools::assert_equal(holders.losers(), [&second, &third]);
}

#[test]
fn roster() {
    let (peer, endpoint) = (node("0.2"), "192.0.2.7:51820".parse().unwrap());
    let identity = Identity::from_bytes([7; 32]);
    let entry = RosterEntry::new(peer, "two".parse().unwrap(), Role::Server, identity, 1).at(None);
    let mut roster = Roster::new();
    let mut merge = || match roster.merge(entry.clone()) {
        Merged::Taken => "taken",
        Merged::Known => "known",
        Merged::Refused => "refused",
    };
    assert_eq!([merge(), merge()], ["taken", "known"]);
    roster.locate(peer, endpoint);
    assert_eq!(roster.forget(peer).unwrap().endpoint, Some(endpoint));
    assert_eq!(roster.departures(), 3);
    let member = Member::new(peer, entry.name, entry.role).at(Some(endpoint));
    assert_eq!(member.endpoint, Some(endpoint));
}

#[tokio::test]
async fn values() {
    let (seconds, count) = (Duration::from_secs, |n| NonZeroU32::new(n).unwrap());
    let check = Check::new("tcp".parse().unwrap())
        .every(seconds(1))
        .within(seconds(2));
    let check = check
        .starting_within(seconds(3))
        .rising_after(count(4))
        .falling_after(count(5));
    let durations = [check.interval, check.timeout, check.start_period];
    assert_eq!(durations, [1, 2, 3].map(|n| Some(seconds(n))));
    assert_eq!([check.rise, check.fall], [4, 5].map(NonZeroU32::new));
    assert_eq!(
        (Check::INTERVAL, Check::TIMEOUT, Check::START_PERIOD),
        (
            Check::DEFAULT_INTERVAL,
            Check::DEFAULT_TIMEOUT,
            Check::DEFAULT_START_PERIOD
        )
    );
    assert_eq!(
        (Check::RISE, Check::FALL),
        (Check::DEFAULT_RISE, Check::DEFAULT_FALL)
    );

    let labels = BTreeMap::from([(label::SERVICE.to_owned(), "web".to_owned())]);
    let wants: Wants = label::read(&labels, Some("10.1.0.5/16"));
    let mut spec = ContainerSpec::default();
    wants.put_into(&mut spec);
    assert!(spec.service.is_some() && spec.nets.len() == 1);
    let container = Container::new(name("c"), "id", spec, SystemTime::UNIX_EPOCH);
    let container = container.known_as(addr().ip(), ["db", "db"].map(|name| name.parse().unwrap()));
    assert_eq!(container.names_by_ip[&addr().ip()].len(), 1);

    let docker = node("4.22").in_plane(Plane::Docker);
    assert_eq!(docker, Ipv4Addr::new(10, 254, 4, 22));
    assert_eq!(Plane::of(docker), Some(Plane::Docker));
    assert_eq!(heard_of(Some(net()), [None, Some(net())]), Some(net()));
    assert_eq!(heard_of(Some(net()), [None]), None);
    assert_eq!(Error::words("no\n  space."), "no space");
    assert!(HttpAnswer::new(200, "ok").body.len() < HttpAnswer::BODY);
    assert!(
        DiscoveryCapabilities::all()
            .with_turning_keys()
            .key_rotation
    );
    assert!(
        !OverlayCapabilities::all()
            .without_plug()
            .container_endpoints
    );
    let peer = PeerSpec::new(node("0.2"), None, Announcement::default()).holding(vec![addr()]);
    assert_eq!(peer.allowed_ips, [addr()]);
    assert_eq!(
        HostProgram::new("name", "image")
            .folder("/data")
            .mounts
            .len(),
        1
    );

    let mut pull = Pull::spawn(async |reporter| {
        reporter.tell(PullProgress::new("layer", PullPhase::Waiting));
        Ok(PulledImage::new("nginx", "id", true))
    });
    assert_eq!(pull.next().await.unwrap().layer, "layer");
    assert_eq!(pull.done().await.unwrap().id, "id");
}
