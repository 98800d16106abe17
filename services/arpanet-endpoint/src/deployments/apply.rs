//! Makes a service match its spec.
//!
//! All new containers are first created under temporary names, so an error up to there changes nothing that runs. They then get the
//! suffix `next`, and from that moment any node can finish the deploy.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::application::ServingState;
use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyRequest, ApplyStage, ChangeKind, Deployment, Operation,
    PlannedChange, Update,
};
use arpanet_core::runtime::RegistryCredentials;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, label};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::template::Template;
use super::{
    Events, check_not_composed, check_releases, protection, provisions, spawn_operation, state,
};
use crate::decisions::creation::Plan;
use crate::decisions::ownership;
use crate::decisions::replicas::{Differences, Goal};
use crate::decisions::request::ContainerRequest;
use crate::decisions::steps::{Action, Situation};
use crate::docker::labels;
use crate::images::ClusterImage;
use crate::model::{
    AnyContainer, ContainerSummary, Member, NO_PREDECESSOR, Order, Place, ServiceId, temporary_name,
};
use crate::services::creation::{self, Created};
use crate::services::replacement::driver::Driver;
use crate::services::replacement::ending::End;
use crate::services::replacement::{groups, listing, members, readiness};
use crate::services::{Services, global, ports, start};
use crate::transport::{ClusterLock, Lease, Parameters, RETRY_INTERVAL};

/// The number of containers that are created at a time.
const CONCURRENT_CREATIONS: usize = 8;

/// Returns when it is this call's turn, and the service has the expected version.
pub(super) async fn begin(
    services: Arc<Services>,
    request: ApplyRequest,
) -> Result<Operation<ApplyEvent, Applied>> {
    let (site, template) = (Arc::clone(&services.site), Template::new(request.spec)?);
    let service = template.service();
    check_releases(&site)?;
    let turn = match request.dry_run {
        true => None,
        false => Some(site.lock(ClusterLock::Apply(service.clone())).await?),
    };
    let members = listing::list(&services.inventories, &service).await?;
    check_not_composed(&service, &members)?;
    if let Some(expected) = &request.expected_version {
        // This waits for each node until it has responded or counts as down, so a partition is known afterwards.
        site.nodes().ping_all().await?;
        if !site.cluster.has_quorum() {
            let message =
                format!("the version of {service} is unknown without a majority of the nodes");
            let error = Error::new(ErrorKind::Unavailable, message);
            return Err(error.with_hint(
                "repeat the call on a node of the majority, or when more nodes are up",
            ));
        }
        let actual = state::version(&members);
        if actual != *expected {
            let expected = Error::sanitize(expected);
            let message = format!("{service} has the version {actual}, and not {expected}");
            let error = Error::new(ErrorKind::Conflict, message);
            return Err(
                error.with_hint("another client has changed it; get it again, and decide anew")
            );
        }
    }
    Ok(spawn_operation(&site, |events| async move {
        let call = Call {
            services,
            template,
            turn,
            events,
        };
        call.run(request.credentials).await
    }))
}

struct Call {
    services: Arc<Services>,
    template: Template,
    /// The lock between the writers of the service. A dry run has none.
    turn: Option<Lease>,
    events: Events<ApplyEvent, Applied>,
}

impl Call {
    async fn run(&self, credentials: Option<RegistryCredentials>) -> Result<Applied> {
        let (services, template) = (&*self.services, &self.template);
        let (site, inventories, service) =
            (&services.site, &services.inventories, template.service());
        provisions::check_networks(site, template)?;
        let before_pull = || self.report(ApplyStage::Pulling, template.image(), site.local.node);
        let image =
            provisions::image(services, template, credentials.as_ref(), before_pull).await?;
        if let Some(credentials) = credentials.filter(|_| self.turn.is_some()) {
            services
                .images
                .keep_credentials(template.image(), &credentials)
                .await;
        }
        let goal = Goal {
            prefix: &template.prefix(),
            revision: &template.revision(&image.latest.id),
            replicas: template.spec.replicas as usize,
        };
        let mut applied = Applied::new(
            Deployment::absent(service.to_string()),
            Vec::new(),
            self.warn_about_volumes().collect(),
        );
        match &self.turn {
            Some(turn) => {
                let result = self.change(turn, goal, &image, &mut applied).await;
                if state::get(inventories, &service).is_none() {
                    provisions::release_network(services, &template.project).await;
                }
                result?;
                applied
                    .warnings
                    .extend(protection::wait(inventories, template).await);
            }
            None => self.preview(goal, &image, &mut applied).await?,
        }
        if let Some(deployment) = state::get(inventories, &service) {
            applied.deployment = deployment;
        }
        Ok(applied)
    }

    /// A caller that does not read its events must not delay the deploy.
    fn report(&self, stage: ApplyStage, subject: &str, node: NodeAddr) {
        let event = ApplyEvent::new(stage, subject.to_owned(), node);
        let _ = self.events.try_send(Update::Event(event));
    }

    fn report_step(&self, member: &Member, action: Action) {
        let stage = match action {
            Action::Launch => ApplyStage::Starting,
            Action::Rename(Place::Current) => ApplyStage::Serving,
            Action::Rename(Place::Old) => ApplyStage::Stopping,
            Action::Rename(Place::Failed) => ApplyStage::Failed,
            Action::Remove => ApplyStage::Removing,
            Action::Rename(_) | Action::Retire => return,
        };
        self.report(stage, &member.replica, member.node);
    }

    fn warn_about_volumes(&self) -> impl Iterator<Item = String> {
        let (spec, nodes) = (&self.template.spec, self.services.site.nodes());
        let volumes = spec
            .container
            .mounts
            .iter()
            .filter(|mount| mount.is_volume());
        volumes.filter_map(move |mount| {
            let exists = |name: &str| nodes.iter().any(|node| node.volume(name).is_some());
            let (name, written) = (self.template.volume_name(mount), mount.source());
            // A caller can mean an existing volume, although the name gets the prefix of the project.
            if exists(written) && !exists(&name) {
                return Some(format!("the volume {name} is new, and lacks the files of the existing volume {written}"));
            }
            (spec.replicas > 1 && !mount.is_read_only())
                .then(|| format!("all replicas write to the one volume {name}, which corrupts the files of a database"))
        })
    }

    async fn preview(
        &self,
        goal: Goal<'_>,
        image: &ClusterImage,
        applied: &mut Applied,
    ) -> Result<()> {
        let (services, template) = (&*self.services, &self.template);
        let members = listing::list(&services.inventories, &template.service()).await?;
        self.check_changeable(&members)?;
        let (differences, mut earlier) = (goal.compare(&members), Vec::new());
        let network = template.default_network();
        let new_network = network.filter(|name| !services.site.is_cluster_network(name));
        for mut request in self.requests(goal, image, &differences).await? {
            // For the placement, this label has the same effect as the network that a real call would create.
            if let Some(name) = &new_network {
                request.settings.set_label(label::NET, name);
            }
            let plan = creation::preview(services, request, &mut earlier).await?;
            ports::check_planned(&services.site, &plan, &members).await?;
            record_creation(applied, &plan, &differences);
        }
        record_others(applied, &differences);
        Ok(())
    }

    async fn change(
        &self,
        turn: &Lease,
        goal: Goal<'_>,
        image: &ClusterImage,
        applied: &mut Applied,
    ) -> Result<()> {
        let inventories = &self.services.inventories;
        let observer = |member: &Member, action| self.report_step(member, action);
        let _group_turn = self.take_turn_in_group(goal).await?;
        let mut driver = Driver::lock(inventories, self.template.service()).await?;
        driver.observer = Some(&observer);
        let members = self.settle(&mut driver).await?;
        let differences = goal.compare(&members);
        let requests = self.requests(goal, image, &differences).await?;
        let created = self.create_all(requests, &members, turn).await?;
        created
            .iter()
            .for_each(|new| record_creation(applied, &new.plan, &differences));
        record_others(applied, &differences);

        self.dismiss(&differences.duplicates).await?;
        let stops_first = created.iter().any(|new| new.plan.order().stops_first());
        if stops_first {
            self.dismiss(&differences.surplus).await?;
        }
        let enlistments = created
            .iter()
            .map(|new| driver.enlist(&new.engine, new.container.id()));
        let successors = try_join_all(Vec::from_iter(enlistments)).await?;
        let members = driver.roll_out(&successors).await?;
        if !stops_first {
            self.dismiss(&differences.surplus).await?;
        }
        // The deploy has not waited for the replicas that it could not have rolled back.
        let is_unconfirmed = |member: &&Member| {
            let has_key = |other: &Member| other.key == member.key;
            let is_on_data = member.generation.order == Order::DeployOnData;
            (is_on_data && successors.iter().any(has_key))
                || (differences.kept.iter().copied().any(has_key) && !self.is_well(member))
        };
        // A failover must not wait for these.
        drop(driver);
        let confirmations = members
            .iter()
            .filter(is_unconfirmed)
            .map(|member| self.confirm(member));
        join_all(Vec::from_iter(confirmations))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        Box::pin(self.spread()).await
    }

    /// Gives the other nodes their copies if the service is global, and removes them if it has no replica.
    async fn spread(&self) -> Result<()> {
        let (inventories, nodes) = (&self.services.inventories, self.services.site.nodes());
        let (service, removals) = (self.template.service(), inventories.removals());
        let is_original = |known: &&ContainerSummary| {
            global::is_original(*known)
                && known.is_in_unit(&service)
                && known.place() == Place::Current
                && !removals.covers(*known)
        };
        let mut originals = nodes
            .iter()
            .filter_map(|node| Some((node.address, node.containers().find(is_original)?)));
        if let Some((node, original)) = originals.next() {
            let spread = global::spread(nodes.live_engine(node)?, &original.id).await;
            spread
                .map_err(|error| error.with_hint("correct the cause, or apply another version"))?;
        } else if !global::copies(inventories, &service.to_string()).is_empty() {
            global::end_family(
                inventories,
                service.to_string(),
                &End::Removal { is_forced: false },
                false,
            )
            .await?;
        }
        Ok(())
    }

    /// Waits until the other members of its group are ready, if the call replaces a container.
    async fn take_turn_in_group(&self, goal: Goal<'_>) -> Result<Option<Lease>> {
        let (inventories, service) = (&self.services.inventories, self.template.service());
        let group = ServiceId::group(self.template.replica(1, goal.revision).labels(), "");
        let is_own = |known: &ContainerSummary| known.is_in_unit(&service);
        let is_outdated = |known: &ContainerSummary| {
            is_own(known) && known.labels().get(label::REVISION) != goal.revision
        };
        match labels::is_named_group(&group)
            && inventories.site.nodes().containers().any(is_outdated)
        {
            true => Ok(groups::take_turn(inventories, &group, is_own).await?),
            false => Ok(None),
        }
    }

    /// Ends the deploy that an earlier call has left, and returns the containers of the service.
    async fn settle(&self, driver: &mut Driver<'_>) -> Result<Vec<Member>> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let (since, mut members) = (Instant::now(), driver.members().await?);
        // The replicas of an agent that restarts would otherwise be replaced.
        while (members.iter()).any(|member| member.is_lost && site.can_return(member.node, since)) {
            sleep(RETRY_INTERVAL).await;
            members = driver.members().await?;
        }
        self.check_changeable(&members)?;
        let situation = Situation {
            members: &members,
            requested: None,
            verdicts: &BTreeMap::new(),
        };
        if situation.is_settled() {
            return Ok(members);
        }
        for member in &members {
            if member.place == Place::Temporary || (member.place == Place::Next && member.is_lost) {
                members::dismiss(inventories, member).await?;
            }
        }
        Ok(driver.settle().await?)
    }

    /// Fails if a change could split or abandon the data of the service.
    fn check_changeable(&self, members: &[Member]) -> Result<()> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let service = self.template.service();
        check_not_composed(&service, members)?;
        for member in members {
            inventories.check_not_moving(&service.to_string(), |moving| {
                moving.has_container(&member.key)
            })?;
            start::check_unique(site, member.node, &member.name)?;
            let nodes = site.nodes();
            let node = nodes.get(member.node).filter(|_| member.is_lost);
            for lost in node.into_iter().flat_map(|node| inventories.lost_on(node)) {
                let must_stay = lost.summary.data.is_some() || lost.is_on_hidden_node();
                if lost.summary.id == member.id && must_stay {
                    return Err(lost.unreachable().into());
                }
            }
        }
        Ok(())
    }

    /// Returns the requests for all new containers.
    async fn requests(
        &self,
        goal: Goal<'_>,
        image: &ClusterImage,
        differences: &Differences<'_>,
    ) -> Result<Vec<ContainerRequest>> {
        let (inventories, nodes) = (&self.services.inventories, self.services.site.nodes());
        let outdated = (differences.outdated.iter()).map(|old| (&old.replica, Some(*old)));
        let added = differences.added.iter().map(|name| (name, None));
        let mut requests = Vec::new();
        for (replica, predecessor) in Vec::from_iter(outdated.chain(added)) {
            let mut settings = self.template.replica(goal.number(replica), goal.revision);
            match predecessor {
                None if inventories.check_name_is_free(replica).await.is_err() => {
                    return Err(ownership::name_is_taken(replica).into());
                }
                None => {}
                Some(old) if old.is_lost => {}
                // As in Compose, a successor keeps the anonymous volumes, which can be all data of a database.
                Some(old) => {
                    let earlier = nodes
                        .live_engine(old.node)?
                        .inspect(&old.id)
                        .await?
                        .mounts();
                    for mount in image
                        .mounts_with(&settings)
                        .iter()
                        .filter(|own| own.is_anonymous())
                    {
                        let mut volumes = earlier.iter().filter(|old| old.is_anonymous());
                        if let Some(volume) = volumes.find(|old| old.target == mount.target) {
                            settings.pin_volume(volume, false);
                        }
                    }
                }
            }
            let id = predecessor.map_or(NO_PREDECESSOR, |old| &old.id);
            let name = temporary_name(id, replica);
            let mut request = ContainerRequest::new(&name, settings, Parameters::default())?;
            request.predecessor = Some(format!("{id:.12}"));
            request.image_id.clone_from(&image.latest.id);
            requests.push(request);
        }
        Ok(requests)
    }

    /// Creates all of these containers, or none.
    async fn create_all(
        &self,
        requests: Vec<ContainerRequest>,
        members: &[Member],
        turn: &Lease,
    ) -> Result<Vec<Created>> {
        let (services, template) = (&*self.services, &self.template);
        let _network = match requests.is_empty() {
            true => None,
            false => Some(provisions::hold_network(&services.site, template).await?),
        };
        let creations = requests.into_iter().map(|request| async move {
            let created = provisions::create(services, template, request).await?;
            self.report(
                ApplyStage::Created,
                created.plan.replica(),
                created.engine.node,
            );
            Ok(created)
        });
        let creations = stream::iter(Vec::from_iter(creations)).buffered(CONCURRENT_CREATIONS);
        let (mut created, mut failure) = (Vec::new(), None);
        for result in creations.collect::<Vec<Result<Created>>>().await {
            match result {
                Ok(new) => created.push(new),
                Err(error) => _ = failure.get_or_insert(error),
            }
        }
        let check = async {
            if let Some(first) = created.first() {
                ports::check_planned(&services.site, &first.plan, members).await?;
            }
            // Another writer can have had its turn meanwhile.
            turn.check()
        };
        let error = match failure {
            Some(error) => error,
            None => match check.await {
                Err(error) => error.into(),
                Ok(()) => return Ok(created),
            },
        };
        // The node of each also removes it after a minute.
        let removals = created
            .iter()
            .map(|new| members::remove(&new.engine, new.container.id()));
        join_all(Vec::from_iter(removals)).await;
        Err(error)
    }

    async fn dismiss(&self, replicas: &[&Member]) -> Result<()> {
        let dismissals = replicas.iter().map(|member| {
            self.report(ApplyStage::Removing, &member.replica, member.node);
            members::dismiss(&self.services.inventories, member)
        });
        let results = join_all(Vec::from_iter(dismissals)).await;
        Ok(results.into_iter().collect::<crate::error::Result<()>>()?)
    }

    fn is_well(&self, member: &Member) -> bool {
        let nodes = self.services.site.nodes();
        let state = nodes.container(&member.id).map(|(_, known)| known.state());
        member.serves_unseen || (member.is_running && state == Some(ServingState::Running))
    }

    /// Starts a replica unless it runs, and waits until it is ready.
    async fn confirm(&self, member: &Member) -> Result<()> {
        let (inventories, nodes) = (&self.services.inventories, self.services.site.nodes());
        let engine = nodes.live_engine(member.node)?;
        if !member.is_running {
            self.report(ApplyStage::Starting, &member.replica, member.node);
        }
        let verdict = readiness::start_and_wait(inventories, engine, &member.id).await?;
        let _ = engine.announce(&[&member.id]).await;
        verdict.map_err(|cause| {
            let message = format!("{} on {} {cause}", member.replica, engine.name);
            Error::new(ErrorKind::NotReady, message).with_hint(
                "it stays, because a rollback cannot undo what it has written; correct the cause, or apply another version",
            )
        })
    }
}

fn record_creation(applied: &mut Applied, plan: &Plan, differences: &Differences<'_>) {
    let replica = plan.replica().to_owned();
    let kind = match plan.order().stops_first() {
        _ if differences.added.contains(&replica) => ChangeKind::Create,
        true => ChangeKind::Recreate,
        false => ChangeKind::Replace,
    };
    applied
        .changes
        .push(PlannedChange::new(replica, kind, plan.occupant.node));
    applied.warnings.extend(plan.warnings.clone());
}

/// Records the changes that need no new container.
fn record_others(applied: &mut Applied, differences: &Differences<'_>) {
    let stopped = differences.kept.iter().filter(|member| !member.is_running);
    let removed = differences.duplicates.iter().chain(&differences.surplus);
    let starts = stopped.map(|member| (member, ChangeKind::Start));
    for (member, kind) in starts.chain(removed.map(|member| (member, ChangeKind::Remove))) {
        applied.changes.push(PlannedChange::new(
            member.replica.clone(),
            kind,
            member.node,
        ));
    }
}
