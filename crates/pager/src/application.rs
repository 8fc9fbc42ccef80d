//! The code that runs inside the user's program: the mapped memory, typed views of it, and the
//! background thread that talks to the pagers.

pub(crate) mod agent;
pub(crate) mod backing;
pub(crate) mod calls;
pub(crate) mod kept;
pub(crate) mod mapping;
pub(crate) mod pages;
pub(crate) mod part;
pub(crate) mod pinned;
pub(crate) mod reservation;
pub(crate) mod view;
