//! A small PaaS: it deploys an app with a database and a web service from a description in JSON.
//!
//! The cluster does the placement, the updates, the rollbacks and the failover. So the PaaS needs no loop, no leader and no state.

use std::collections::BTreeMap;

use arpanet_core::deployment::{CommandRequest, ServiceSpec};
use arpanet_core::runtime::{Check, ContainerSpec, Environment};
use arpanet_core::{Deployments, Error, ErrorKind, Result};
use serde::Deserialize;

/// The description of an app.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct App {
    /// The name of its project.
    pub name: String,
    /// Its database, which the web service reaches as `db`.
    pub database: Option<Database>,
    /// Its web service.
    pub web: Web,
}

/// One container with a volume.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Database {
    /// The image.
    pub image: String,
    /// The port at which it accepts connections when it is ready.
    pub port: u16,
    /// The directory with its files.
    pub directory: String,
    /// Environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
}

/// Replicas without data, behind one port of all hosts.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Web {
    /// The image.
    pub image: String,
    /// The number of containers.
    pub replicas: u32,
    /// The port of its server.
    pub port: u16,
    /// The port that all hosts forward to it.
    pub public_port: u16,
    /// The path of its HTTP check, such as `/health`.
    pub check: String,
    /// Environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// A command that runs in the new image before each deploy.
    pub migration: Option<Vec<String>>,
}

impl App {
    /// Reads a description.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] with the position of the mistake.
    pub fn parse(json: &str) -> Result<Self> {
        serde_json::from_str(json.trim_start_matches('\u{feff}')).map_err(|source| {
            Error::new(
                ErrorKind::InvalidInput,
                "the description of the app is invalid",
            )
            .with_source(source)
            .with_hint("examples/shop.json has all fields")
        })
    }

    /// Creates or updates the database, runs the migration, and then updates the web service. `report` gets the progress.
    ///
    /// # Errors
    /// Those of [`Deployments::apply`], and [`ErrorKind::Conflict`] if the migration fails. The earlier web service then keeps running.
    pub async fn deploy(
        &self,
        deployments: &dyn Deployments,
        report: impl Fn(String),
    ) -> Result<()> {
        let web = self.web_spec()?;
        web.validate()?;
        if let Some(database) = self.database_spec()? {
            apply(deployments, &database, &report).await?;
        }
        if let Some(command) = &self.web.migration {
            let mut migration = deployments.run(&CommandRequest::new(&web, command)).await?;
            while let Some(line) = migration.next().await {
                report(line.to_string());
            }
            let code = migration.finished().await?;
            if code != 0 {
                let message = format!("the migration has exited with code {code}");
                return Err(Error::new(ErrorKind::Conflict, message));
            }
        }
        apply(deployments, &web, &report).await
    }

    /// Removes the containers of an app. The volume of its database stays.
    ///
    /// # Errors
    /// Those of [`Deployments::remove`].
    pub async fn remove(deployments: &dyn Deployments, name: &str) -> Result<()> {
        for service in ["web", "db"] {
            deployments
                .remove(&format!("{name}/{service}"), false)
                .await?;
        }
        Ok(())
    }

    fn database_spec(&self) -> Result<Option<ServiceSpec>> {
        let Some(database) = &self.database else {
            return Ok(None);
        };
        let mut container = ContainerSpec::image(&database.image)
            .mount(format!("data:{}", database.directory).parse()?)
            .check(Check::new(format!("tcp:{}", database.port).parse()?));
        container.env = Environment(database.env.clone());
        Ok(Some(ServiceSpec::new(
            format!("{}/db", self.name),
            container,
        )))
    }

    fn web_spec(&self) -> Result<ServiceSpec> {
        let web = &self.web;
        let mut container = ContainerSpec::image(&web.image)
            .ingress(format!("{}:{}", web.public_port, web.port).parse()?)
            .check(Check::new(format!("http:{}", web.check).parse()?));
        container.env = Environment(web.env.clone());
        let spec = ServiceSpec::new(format!("{}/web", self.name), container);
        Ok(spec.replicas(web.replicas).failover(true))
    }
}

async fn apply(
    deployments: &dyn Deployments,
    spec: &ServiceSpec,
    report: impl Fn(String),
) -> Result<()> {
    let mut operation = deployments.apply(spec).await?;
    while let Some(event) = operation.next().await {
        report(event.to_string());
    }
    operation
        .finished()
        .await?
        .warnings
        .into_iter()
        .for_each(report);
    Ok(())
}
