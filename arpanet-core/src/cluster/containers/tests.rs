use std::time::SystemTime;

use super::*;
use crate::runtime::{Container, ContainerSpec};
use crate::watch::Change;
use crate::{ContainerName, ErrorKind};

fn name(text: &str) -> ContainerName {
    text.parse().unwrap()
}

fn add(containers: &mut LocalContainers, text: &str, id: &str) {
    let container = Container::new(
        name(text),
        id,
        ContainerSpec::command(["httpd"]),
        SystemTime::UNIX_EPOCH,
    );
    containers.apply_change(Change::Upsert(name(text), container));
}

#[test]
fn a_stale_list_does_not_make_the_containers_known() {
    let mut containers = LocalContainers::default();
    containers.apply_change(Change::Stale);
    containers.mark_known();
    assert!(!containers.are_known());
    for change in [Change::Fresh, Change::Stale] {
        containers.apply_change(change);
        containers.mark_known();
        assert!(containers.are_known());
    }
}

#[test]
fn a_drain_does_not_pass_to_a_new_container_with_the_same_name() {
    let mut containers = LocalContainers::default();
    add(&mut containers, "web", "1");
    containers.set_drained(&name("web"), Some("1".to_owned()));
    assert!(containers.is_name_drained("web"));
    add(&mut containers, "web", "2");
    assert!(!containers.is_name_drained("web"));
}

#[test]
fn a_handover_lasts_from_the_first_renaming_to_the_second() {
    let mut containers = LocalContainers::default();
    add(&mut containers, "web", "1");
    add(&mut containers, "web.next-00000002", "2");
    assert!(!containers.is_in_handover());
    containers.remove(&name("web"));
    add(&mut containers, "web.old-00000001", "1");
    assert!(containers.is_in_handover());
    containers.remove(&name("web.next-00000002"));
    add(&mut containers, "web", "2");
    assert!(!containers.is_in_handover());
}

#[test]
fn a_generated_name_avoids_existing_starting_and_failed_containers() {
    let (mut containers, mut creations) = (LocalContainers::default(), Creations::default());
    add(&mut containers, "c1", "1");
    let mut begin = |text: Option<&str>| creations.begin(text.map(name).as_ref(), &containers);
    assert_eq!(
        [begin(None).unwrap(), begin(None).unwrap()],
        [name("c2"), name("c3")]
    );
    assert_eq!(begin(Some("c2")).unwrap_err().kind(), ErrorKind::Conflict);
    creations.end(&name("c2"), true);
    creations.end(&name("c3"), false);
    assert_eq!(creations.begin(None, &containers).unwrap(), name("c3"));
}
