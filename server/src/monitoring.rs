//! What a server reports about itself: its activity, its health and its metrics, and the HTTP
//! endpoint that serves them.

pub(crate) mod activity;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod pager_health;
