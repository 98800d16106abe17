//! Gives each [typed request](crate::transport::peer) of another endpoint to its handler.

use std::sync::Arc;

use serde_json::json;

use crate::api::access::PUSH_PATH;
use crate::api::images::push;
use crate::api::{DockerApi, PauseUndo};
use crate::data::DataAccess;
use crate::data::export::{self, SnapshotVolume};
use crate::deployments::jobs::launch::{self, CreateRun};
use crate::deployments::rollback::{self, RollBack};
use crate::error::{Error, Result};
use crate::files::bundle::{FileBundle, GetBundle, InstallBundle};
use crate::files::comparison::{self, DigestMounts};
use crate::files::copies::{self, CopyFiles};
use crate::files::originals::{self, ReadFiles};
use crate::files::paths::{self, HasPath};
use crate::files::uploads::{self, StoreUpload};
use crate::images::{
    Compare, Identify, Inherit, InspectImage, ListTags, LookUp, NoteCopy, PullImage, SendImage,
    SetTag, Share, local, made, origin, registry, require, transfer,
};
use crate::inventory::desired::GetDesiredState;
use crate::inventory::desired::copies::StoreEffects;
use crate::inventory::job_ledger::{AcceptJob, PrepareJob};
use crate::inventory::known_data::KnownData;
use crate::inventory::last_seen::ListLastSeen;
use crate::inventory::unused_nodes::ListUnusedNodes;
use crate::model::ServiceId;
use crate::services::addresses::{self, TakeTurn};
use crate::services::aside::{self, Postpone, Reinstate, Rejoin, SetAside};
use crate::services::builder::{self, Remember};
use crate::services::hooks::{self, NoteHook, StoreHooks};
use crate::services::logs::excerpts::{self, ReadPastLogs};
use crate::services::logs::keeping;
use crate::services::logs::reading::{self, ListLogs, ReadLog};
use crate::services::ports::{self, StartAtHome};
use crate::services::recipe::{self, ListMoveCandidates};
use crate::services::relocation::moves::{self, SendContainer};
use crate::services::relocation::standby::{self, DiscardRecipe, HasRecipe, StoreRecipe};
use crate::services::relocation::transfer::whole_copy::{self, Fetch};
use crate::services::relocation::transfer::{
    BeginTransfer, HasEnded, Install, MeasureDisk, ReceivePasses, Reserve, source, staging, target,
};
use crate::services::replacement::launch::Launch;
use crate::services::replacement::members::{self, Rename};
use crate::services::replacement::readiness::{self, GetCheckResult, IsMarkedReady, Verify};
use crate::services::replacement::retirement::{self, ConfirmHandover, Retire};
use crate::services::replacement::sidecars::{self, ListSidecars, RenewSidecar};
use crate::services::replacement::sockets::{self, ListListeners};
use crate::services::replacement::withdrawal::{self, Withdraw};
use crate::services::requests::reading::{ListRequests, ReadRequests};
use crate::services::requests::{self, CountRequests};
use crate::services::revisions::custody::{self, CheckCustody, GetTemplate, StoreTemplate};
use crate::services::revisions::recorder::{self, RecordFailure, RecordService};
use crate::services::samples::{self, SampleContainers};
use crate::services::sizes::{self, MeasureVolumes};
use crate::services::successor::{Receive, Successor};
use crate::services::urls::closed_ports::{self, FindClosedPort};
use crate::services::urls::diagnosis::{self, ExamineUrl};
use crate::services::urls::routes::{self, AwaitRoutes};
use crate::services::urls::{self, FindTakenPort};
use crate::services::workloads::{self, Spread};
use crate::services::{removals, revisions, spares};
use crate::transport::peer::PeerRequest;
use crate::transport::requests::{Keep, Refresh, ReleaseKeepers, Remove, Restore};
use crate::transport::store::{self, Stored};
use crate::transport::{
    Cancel, IsCallOpen, Lock, LockProject, Reply, Request, Response, TUNNEL_PATH, proxy,
};
use crate::volumes::archive::{self, ExportVolume, ImportVolume};
use crate::volumes::disk;

/// Matches a request against `Type(pattern) => handler` arms. Each handler returns the reply that its type declares.
macro_rules! dispatch {
    ($request:ident; $($name:ident($typed:pat) => $handler:expr,)*) => {
        match ($request.method.as_str(), $request.path.as_str()) {
            $($name::ROUTE => Box::pin(async {
                let $typed = $name::read(&mut $request).await?;
                let reply: <$name as PeerRequest>::Reply = $handler;
                Ok(reply.into_response())
            }).await,)*
            _ => Err(Error::not_found("page not found")),
        }
    };
}

/// A change with several steps runs in [`Site::complete`](crate::transport::Site::complete), so that it also ends if its sender disconnects.
pub(crate) async fn route(api: &DockerApi, mut request: Request) -> Result<Response> {
    let services = &api.services;
    let site = &services.site;
    let inventories = &services.inventories;
    let images = &services.images;
    let own_services = Arc::clone(services);
    let own_inventories = Arc::clone(inventories);
    let catalog = Arc::clone(images);
    match (request.method.as_str(), request.path.as_str()) {
        ("POST", TUNNEL_PATH) => return proxy::tunnel(site, request).await,
        ("POST", PUSH_PATH) => return push::push(images, request).await,
        _ => {}
    }
    dispatch! { request;
        Lock(lock) => site.grant(lock).await,
        LockProject(lock) => site.grant_project(lock).await,
        Refresh(refresh) => inventories.refresh_on_request(refresh).await?,
        ListLastSeen(_) => inventories.last_seen(),
        ListUnusedNodes(_) => inventories.nodes_unused_here(),
        KnownData(KnownData { node }) => inventories.known_data(node),

        InspectImage(InspectImage { name }) => local::inspect(images, &name).await?,
        ListTags(_) => local::tags(images).await?,
        SetTag(SetTag { tag }) => site.complete(async move { local::set_tag(&catalog, tag).await.map(|()| json!({})) }).await?,
        Compare(Compare { content }) => local::compare(images, &content).await?,
        SendImage(SendImage { order }) => transfer::send(images, order),
        NoteCopy(copy) => made::note(images, copy).await,
        Identify(Identify { names }) => origin::identify(images, &names),
        Inherit(Inherit { inheritance }) => site.complete(async move { Ok(json!(origin::inherit(&catalog, inheritance).await)) }).await?,
        Share(Share { name }) => json!(origin::share(&require(images, &name).await?).await),
        LookUp(look_up) => registry::look_up(images, look_up).await?,
        PullImage(pull) => registry::pull_for(images, pull).await?,

        HasPath(HasPath { path }) => paths::is_present(site, &path).await,
        ReadFiles(ReadFiles { wanted }) => originals::read(&services.copies, wanted).await?,
        CopyFiles(copy) => copies::update_on_request(&services.copies, copy).await?,
        DigestMounts(DigestMounts { container }) => comparison::digest_mounts(site, &container).await?,
        GetBundle(GetBundle { container }) => FileBundle::of_container(site, &site.local.inspect(&container).await?).await?,
        InstallBundle(InstallBundle { key, mut bundle }) => bundle.install(&services.copies, &key).await.map(drop)?,
        StoreUpload(StoreUpload { container, upload }) => uploads::add(site, &container, upload).await?,
        ExportVolume(ExportVolume { name }) => archive::send_archive(site, name).await?,
        SnapshotVolume(SnapshotVolume { name }) => export::send_snapshot(DataAccess::new(own_services), name).await?,
        ImportVolume(import) => site.complete(archive::receive_archive(own_inventories, import)).await?,

        Remember(Remember { key, request }) => builder::remember(inventories, &key, request).await?,
        NoteHook(NoteHook { container }) => store::write(site, Stored::Hook, &container, &true).await?,
        StoreHooks(request) => hooks::store_here(services, request).await?,
        StartAtHome(start) => ports::start_at_home(site, start).await?,
        FindTakenPort(_) => urls::find_taken_port(site).await?,
        FindClosedPort(FindClosedPort { container, port }) => closed_ports::on_request(site, &site.local.inspect(&container).await?, port).await,
        ExamineUrl(request) => diagnosis::on_request(site, request).await?,
        AwaitRoutes(AwaitRoutes { urls }) => routes::on_request(inventories, &urls).await,
        TakeTurn(turn) => addresses::grant(services, turn).await,
        Remove(remove) => {
            revisions::before_removal(services, &remove.container).await;
            if !aside::discard(services, &remove).await? {
                let (reference, removal) = (remove.container.clone(), removals::remove(own_inventories, remove));
                site.complete(async move { keeping::during_removal(&own_services, &reference, None, removal).await }).await?;
            }
            aside::remove_obsolete(services).await;
        },
        SetAside(request) => site.complete(aside::set_aside(own_services, request)).await?,
        Reinstate(request) => site.complete(aside::reinstate(own_services, request)).await?,
        Rejoin(request) => site.complete(aside::rejoin(own_services, request)).await?,
        Postpone(request) => site.complete(aside::postpone(own_services, request)).await?,
        Spread(Spread { container }) => site.complete(async move { Ok(workloads::spread::on_request(&own_services, &container).await) }).await?,
        Keep(Keep { container }) => site.complete(async move { spares::keep(&own_inventories, &container).await }).await?,
        Restore(Restore { key }) => site.complete(async move { Ok(spares::find(&own_inventories, &key).await?.or_else(|| own_services.aside.by_key(&key))) }).await?,
        ReleaseKeepers(_) => {
            custody::release(services).await;
            revisions::images::protect_earlier(services).await;
            aside::remove_obsolete(services).await;
            site.complete(standby::release_unneeded(own_inventories)).await?
        },

        PauseUndo(request) => api.commands.pause_undo(request).await,
        IsCallOpen(question) => site.is_call_open(question),
        Cancel(request) => site.cancel_here(request),
        GetDesiredState(GetDesiredState { service }) => inventories.desired(&ServiceId::from_name(&service)),
        StoreEffects(StoreEffects { effects }) => site.complete(async move { own_inventories.store_for_peer(effects).await }).await?,
        RecordService(RecordService { service }) => site.complete(async move { recorder::record(&own_services, &ServiceId::from_name(&service)).await }).await?,
        StoreTemplate(StoreTemplate { template }) => custody::store_here(site, &template).await?,
        GetTemplate(GetTemplate { digest }) => store::read(site, Stored::Template, &digest).await?,
        RecordFailure(RecordFailure { container }) => recorder::record_failure(services, &container).await?,
        CheckCustody(_) => inventories.major_changes.send_replace(()),
        ReadPastLogs(request) => excerpts::read(services, request).await?,
        ListLogs(request) => reading::list(services, request).await?,
        ReadLog(request) => reading::send(own_services, request),
        ListRequests(ListRequests { selection }) => requests::reading::list(services, selection).await?,
        ReadRequests(request) => requests::reading::read(services, request).await?,
        CountRequests(request) => requests::count_here(services, request).await?,
        RollBack(request) => rollback::on_request(own_services, request).await,

        PrepareJob(request) => inventories.prepare_job(request).await?,
        AcceptJob(request) => inventories.accept_job(request).await?,
        CreateRun(CreateRun { id, revision }) => site.complete(async move { Box::pin(launch::create(&own_services, &id, &revision)).await }).await?,

        ListSidecars(ListSidecars { container }) => sidecars::list(services, &container).await?,
        RenewSidecar(request) => site.complete(sidecars::renew(own_services, request)).await?,
        ListListeners(ListListeners { container }) => sockets::listeners(site, &container).await?,
        Launch(Launch { plan }) => plan.apply(inventories, &site.local).await,
        Rename(Rename { renamings }) => site.complete(async move { members::apply_renamings(&own_inventories.site.local, renamings).await }).await,
        Verify(verify) => readiness::verify_here(site, verify).await?,
        IsMarkedReady(IsMarkedReady { container }) => site.cluster.plumbing().is_marked_ready(&container),
        GetCheckResult(GetCheckResult { container }) => readiness::check_result(site, &container).await?,
        ConfirmHandover(ConfirmHandover { node, name }) => retirement::confirm_handover(site, node, &name).await?,
        Withdraw(request) => withdrawal::on_request(inventories, request).await?,
        Retire(Retire { container }) => retirement::retire(inventories, &container).await?,

        ListMoveCandidates(ListMoveCandidates { volumes }) => recipe::move_candidates(services, volumes).await?,
        SendContainer(send) => moves::send(services, send).await?,
        Receive(Receive { generation, arrival }) => site.complete(async move { Successor::new(generation).create(&own_services, arrival).await }).await?,
        HasRecipe(check) => standby::has_recipe(inventories, check).await?,
        StoreRecipe(recipe) => standby::store_recipe(inventories, recipe).await?,
        DiscardRecipe(DiscardRecipe { container }) => standby::discard_recipe(inventories, &container).await?,

        MeasureDisk(MeasureDisk { volume }) => disk::measure(site, &volume).await?,
        MeasureVolumes(MeasureVolumes { names }) => sizes::on_request(services, names).await,
        SampleContainers(SampleContainers { ids }) => samples::on_request(site, ids).await?,
        BeginTransfer(begin) => source::begin(services, begin),
        Reserve(Reserve { reservation }) => site.complete(target::reserve(own_inventories, reservation)).await?,
        ReceivePasses(request) => staging::receive(inventories, request),
        Fetch(fetch) => whole_copy::fetch(inventories, fetch),
        Install(install) => site.complete(target::install(own_services, install)).await?,
        HasEnded(HasEnded { id }) => !store::contains(site, Stored::Departure, &id).await?,
    }
}
