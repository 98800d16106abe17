//! The applications that the cluster endpoint reports.

use std::sync::{Arc, LazyLock};

use crate::application::Applications;

type Describe = Box<dyn FnOnce() -> Arc<Applications> + Send>;

/// Applications that are computed when they are first read. Clones share the result.
#[derive(Debug, Clone)]
pub(crate) struct LazyApplications(Arc<LazyLock<Arc<Applications>, Describe>>);

impl LazyApplications {
    pub(crate) fn new(describe: impl FnOnce() -> Applications + Send + 'static) -> Self {
        Self(Arc::new(LazyLock::new(Box::new(|| Arc::new(describe())))))
    }

    pub(crate) fn into_value(self) -> Arc<Applications> {
        Arc::clone(&self.0)
    }
}

impl Default for LazyApplications {
    fn default() -> Self {
        Self::new(Applications::default)
    }
}
