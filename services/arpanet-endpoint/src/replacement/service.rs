//! The unit of a replacement.

use serde_json::Value;

use super::member::{Member, Place, name_and_labels};
use crate::context::Context;
use crate::error::ApiResult;
use crate::json::Json;
use crate::locks::{self, HeldLocks};
use crate::pruning::spares;
use crate::removals::Removals;
use crate::request::ApiRequest;
use crate::{containers, labels};

/// The containers that are replaced together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum Service {
    #[display("{project}/{name}")]
    Compose { project: String, name: String },
    /// The containers with one name, outside of Compose.
    Single(String),
}

impl Service {
    pub(crate) fn of(name: &str, all: &Value) -> Self {
        match labels::service("", all).and_then(|it| it.1) {
            Some(project) => Self::Compose {
                name: all[labels::SERVICE].text().to_owned(),
                project,
            },
            None => Self::Single(Place::of(name, all, false).0.to_owned()),
        }
    }

    /// Same as [`of`](Self::of), for a listed or inspected container.
    pub(crate) fn of_live(container: &Value) -> Self {
        let (name, all) = name_and_labels(container);
        Self::of(name, all)
    }

    pub(crate) async fn lock(&self, context: &Context) -> HeldLocks {
        locks::lock(context, [format!("service {self}")].into()).await
    }

    /// Asks all engines for its containers. Those of a deploy that a prune has just removed are restored first.
    pub(crate) async fn members(&self, context: &Context) -> ApiResult<Vec<Member>> {
        let (nodes, members) = (context.nodes(), self.list(context).await?);
        let mut has_restored = false;
        for node in nodes.iter() {
            for known in node.inventory.iter().flat_map(|it| it.containers.values()) {
                if known.place().1 != Place::Current
                    && Self::of(&known.name, &known.labels) == *self
                    && members.iter().all(|member| member.key != known.key())
                    && let Some(engine) = &node.engine
                {
                    has_restored |= spares::find_on(engine, known.key()).await.is_some();
                }
            }
        }
        match has_restored {
            true => self.list(context).await,
            false => Ok(members),
        }
    }

    async fn list(&self, context: &Context) -> ApiResult<Vec<Member>> {
        let filter = match self {
            Self::Compose { project, name } => {
                vec![
                    format!("{}={project}", labels::PROJECT),
                    format!("{}={name}", labels::SERVICE),
                ]
            }
            Self::Single(_) => vec![labels::ID.to_owned()],
        };
        let list = ApiRequest::get("/containers/json").param("all", true);
        let answers = context
            .nodes()
            .ask_all(&list.filter("label", filter))
            .await?;
        let (removed, mut members) = (Removals::of(context), Vec::new());
        for (engine, list) in &answers.found {
            let listed = list.items().iter();
            let listed = listed.filter(|it| Self::of_live(it) == *self && !removed.covers_live(it));
            for listed in Vec::from_iter(listed) {
                // One that a prune is removing would count as a container that has exited.
                if listed["State"] != "removing" || !engine.lacks(listed["Id"].text()).await {
                    members.push(Member::from_live(engine.node, listed));
                }
            }
        }
        for node in &answers.unreachable {
            let lost = containers::lost_on(context, node)
                .into_iter()
                .map(|it| it.summary);
            let lost = lost.filter(|it| Self::of(&it.name, &it.labels) == *self);
            members.extend(lost.map(|it| Member::from_summary(node.address, &it)));
        }
        Ok(members)
    }
}
