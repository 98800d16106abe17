//! The service API of the agent's node.

use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyRequest, CommandRequest, Deployment, Deployments, LogLine, Operation,
    PastVersion, Revision, RollbackRequest, ServiceRemoval, ServiceSpec, Update, VolumeStatus,
};
use arpanet_core::runtime::LogOptions;
use arpanet_core::{Error, ErrorKind, Result};
use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use reqwest::{Method, RequestBuilder, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{NodeClient, encode_segment, unreadable_response};
use crate::{JsonLines, LogQuery, OperationLine, RemovalQuery, SpecQuery};

const PATH: &str = "/v1/deployments";

impl NodeClient {
    /// Returns the service API. Its calls fail as [`Incompatible`](ErrorKind::Incompatible) if the agent has version 0.1.3 or older.
    ///
    /// `spec`, `history`, `rollback` and `past_logs` also fail that way with version 0.1.4.
    #[must_use]
    pub fn deployments(&self) -> Arc<dyn Deployments> {
        Arc::new(AgentDeployments(self.clone()))
    }
}

#[derive(Debug)]
struct AgentDeployments(NodeClient);

fn path_of(name: &str) -> Result<String> {
    let (project, service) = ServiceSpec::split_name(name)?;
    Ok(format!(
        "{PATH}/{}/{}",
        encode_segment(project),
        encode_segment(service)
    ))
}

impl AgentDeployments {
    /// Creates a `GET` request for a path below that of a service.
    fn get_below(&self, name: &str, path: &str) -> Result<RequestBuilder> {
        let path = format!("{}/{path}", path_of(name)?);
        Ok(self.0.request(Method::GET, &path))
    }

    /// An earlier agent reports a missing route like a missing service. Only an existing route rejects `OPTIONS` as a wrong method.
    async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let copy = request.try_clone().and_then(|copy| copy.build().ok());
        let path = copy.as_ref().map(|copy| copy.url().path());
        // The other routes are as old as the list.
        let route = path.filter(|path| path.starts_with(PATH)).unwrap_or(PATH);
        let probe = self.0.request(Method::OPTIONS, route);
        let is_missing = |result: &Result<Response>| {
            (result.as_ref()).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let result = self.0.send(request).await;
        if is_missing(&result) && is_missing(&self.0.send(probe).await) {
            let message = "the agent of this host has an earlier version of arpanet2";
            let error = Error::new(ErrorKind::Incompatible, message);
            return Err(error.with_hint("run arpanet2 upgrade on all hosts"));
        }
        result
    }

    async fn json<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T> {
        let response = self.send(request).await?;
        response.json().await.map_err(unreadable_response)
    }

    async fn begin<E, T>(&self, path: &str, body: &impl Serialize) -> Result<Operation<E, T>>
    where
        E: DeserializeOwned + Send + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        let response = self
            .send(self.0.request(Method::POST, path).json(body))
            .await?;
        let lines = JsonLines::<OperationLine<E, T>>::new(response);
        let updates = lines.filter_map(async |line| match line {
            Ok(line) => line.into_update(),
            Err(error) => Some(Update::End(Err(error))),
        });
        Ok(Operation::new(updates))
    }
}

#[async_trait]
impl Deployments for AgentDeployments {
    async fn apply_with(&self, request: &ApplyRequest) -> Result<Operation<ApplyEvent, Applied>> {
        // The agent would close the connection during a large request.
        request.spec.validate()?;
        self.begin(PATH, request).await
    }

    async fn get(&self, name: &str) -> Result<Deployment> {
        self.json(self.0.request(Method::GET, &path_of(name)?))
            .await
    }

    async fn list(&self) -> Result<Vec<Deployment>> {
        self.json(self.0.request(Method::GET, PATH)).await
    }

    async fn logs(
        &self,
        name: &str,
        options: LogOptions,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        let age = options
            .since
            .map(|time| SystemTime::now().duration_since(time).unwrap_or_default());
        let query = LogQuery {
            tail: options.tail,
            follow: options.follow,
            since: age.map(|age| age.as_secs() + 1),
        };
        let request = self.get_below(name, "logs")?;
        Ok(JsonLines::new(self.send(request.query(&query)).await?).boxed())
    }

    async fn spec(&self, name: &str, secrets: bool) -> Result<ServiceSpec> {
        let request = self.get_below(name, "spec")?;
        self.json(request.query(&SpecQuery { secrets })).await
    }

    async fn history(&self, name: &str) -> Result<Vec<Revision>> {
        self.json(self.get_below(name, "history")?).await
    }

    async fn rollback(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(&format!("{}/rollback", path_of(name)?), request)
            .await
    }

    async fn past_logs(&self, name: &str, version: PastVersion) -> Result<Vec<LogLine>> {
        let request = self.get_below(name, &format!("logs/{version}"))?;
        JsonLines::new(self.send(request).await?)
            .try_collect()
            .await
    }

    async fn run(&self, request: &CommandRequest) -> Result<Operation<LogLine, i32>> {
        request.spec.validate()?;
        self.begin("/v1/commands", request).await
    }

    async fn remove(&self, name: &str, with_volumes: bool) -> Result<ServiceRemoval> {
        let request = self.0.request(Method::DELETE, &path_of(name)?);
        self.json(request.query(&RemovalQuery {
            volumes: with_volumes,
        }))
        .await
    }

    async fn volumes(&self) -> Result<Vec<VolumeStatus>> {
        self.json(self.0.request(Method::GET, "/v1/volumes")).await
    }

    async fn remove_volume(&self, name: &str) -> Result<()> {
        let path = format!("/v1/volumes/{}", encode_segment(name));
        self.json(self.0.request(Method::DELETE, &path)).await
    }
}
