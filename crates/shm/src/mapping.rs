//! What a segment records about mapped memory: the mappings that local programs have open, and the
//! blocks that the pagers of other machines hold.

pub(crate) mod holders;
pub(crate) mod mapping_lock;
