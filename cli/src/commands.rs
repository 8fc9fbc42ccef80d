//! The subcommands of `mcomp`. Most of these modules implement one subcommand, by passing its
//! arguments to a library crate and printing the result. The private modules contain code that
//! several subcommands share.

pub(crate) mod allocations;
pub(crate) mod bundle;
pub(crate) mod compare;
pub(crate) mod completion;
pub(crate) mod config;
mod confirmation;
mod cut_off;
mod daemon;
pub(crate) mod gateway;
pub(crate) mod health;
pub(crate) mod init;
pub(crate) mod interrupted;
pub(crate) mod join;
mod key_folder;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod man;
pub(crate) mod map;
pub(crate) mod member;
pub(crate) mod modify;
mod own_names;
pub(crate) mod pager;
mod process;
pub(crate) mod purge;
pub(crate) mod read;
pub(crate) mod restore;
pub(crate) mod run;
pub(crate) mod scratch;
pub(crate) mod secret;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod snapshotter;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod up;
pub(crate) mod watch;
pub(crate) mod write;
