//! What a server reports about itself: its activity, health and metrics, and the HTTP endpoint for
//! monitoring systems.

pub(crate) mod activity;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod pager_health;
