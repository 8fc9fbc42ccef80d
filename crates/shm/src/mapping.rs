//! What a segment records about mapped memory: which mappings local programs have open, and which
//! blocks are cached by the pagers of other machines.

pub(crate) mod holders;
pub(crate) mod mapping_lock;
