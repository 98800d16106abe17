//! Runs a command once in the image and the networks of a service.

use std::sync::Arc;

use arpanet_core::deployment::{CommandRequest, LogLine, Operation, Update};
use arpanet_core::runtime::LogOptions;
use arpanet_core::{Error, ErrorKind, Result};

use super::spec::ValidSpec;
use super::{Events, check_releases, provisions, spawn_operation};
use crate::decisions::request::ContainerRequest;
use crate::model::Removal;
use crate::services::Services;
use crate::services::creation::Created;
use crate::services::start::Inspected;
use crate::transport::{Parameters, RemovalOptions};

pub(super) fn begin(
    services: Arc<Services>,
    request: CommandRequest,
) -> Result<Operation<LogLine, i32>> {
    let (site, valid) = (Arc::clone(&services.site), ValidSpec::new(request.spec)?);
    if request.command.is_empty() {
        let error = Error::new(ErrorKind::InvalidInput, "the command is empty");
        return Err(error.with_hint("give it as a list, such as [\"rake\", \"db:migrate\"]"));
    }
    check_releases(&site)?;
    provisions::check_networks(&site, &valid)?;
    let name = format!("{}run-{:08x}", valid.prefix(), rand::random::<u32>());
    let settings = valid.command(&request.command);
    let creation = ContainerRequest::new(&name, settings, Parameters::default())?;
    Ok(spawn_operation(&site, |events| async move {
        provisions::image(&services, &valid, request.credentials.as_ref(), || ()).await?;
        if let Some(credentials) = &request.credentials {
            services
                .images
                .keep_credentials(valid.image(), credentials)
                .await;
        }
        let network = provisions::hold_network(&services.site, &creation.settings).await?;
        let create_and_run = async {
            let created = provisions::create(&services, &valid.uploads(), creation).await?;
            let _ = created.engine.announce(&[created.container.id()]).await;
            drop(network);
            let result = run(&services, &created, &events).await;
            remove(&services, &created).await;
            result
        };
        let result = create_and_run.await;
        provisions::release_network(&services, &valid.project).await;
        result
    }))
}

async fn run(services: &Services, created: &Created, events: &Events<LogLine, i32>) -> Result<i32> {
    let (engine, id, name) = (
        &created.engine,
        created.container.id(),
        created.plan.replica(),
    );
    let inspected = engine.inspect(id).await?;
    let command = Inspected::new(&services.inventories, engine, &inspected);
    command.start(&[], &Parameters::default()).await?;
    let forward_output = async {
        let mut output = engine.logs(id, &LogOptions::all().follow()).await?;
        while let Some(entry) = output.next().await? {
            let line = LogLine::new(name.to_owned(), engine.node, entry.stream, entry.text);
            if events.send(Update::Event(line)).await.is_err() {
                break;
            }
        }
        Ok::<_, crate::error::Error>(())
    };
    // An engine whose logging driver keeps nothing still has the exit code.
    let (code, _) = tokio::join!(engine.wait(id), forward_output);
    Ok(code.map_err(|error| error.context(format!("the result of {name} is unknown")))?)
}

/// A command that still runs stays, because only the connection to its node can have failed.
async fn remove(services: &Services, created: &Created) {
    let (engine, id) = (&created.engine, created.container.id());
    let options = RemovalOptions {
        with_volumes: true,
        ..RemovalOptions::PLAIN
    };
    match engine.remove(id, options).await {
        Ok(()) => drop(engine.announce(&[id]).await),
        Err(_) => {
            let mut removal = Removal::new(engine.node, &created.plan.placed.key);
            (removal.with_volumes, removal.only_if_stopped) = (true, true);
            let _ = services.inventories.remove_later(removal).await;
        }
    }
}
