//! The link from an array to the dataset that it is a variable of.
//!
//! Python's `mcomp.xarray` stores a dataset as the allocation `NAME`, and each of its variables as
//! an array `NAME/KEY`. If the dataset can grow, its variables have no length of their own. They
//! all use the word at the start of `NAME`, so that one commit adds rows to all of them.
//!
//! The link consists of the names, because addresses and generations change in a restore. A random
//! ID in the labels of both ends tells a dataset from its replacement.

use mcomp_wire::meta::Allocation;

use super::{Layout, find_label};
use crate::{Error, Status};

/// The key of the label that marks a dataset. Its value is the dataset's ID.
const DATASET: &str = "dataset";

/// The key of the label that marks a variable. Its value is `ID/KEY`.
pub(super) const VARIABLE: &str = "variable";

/// The offset of a dataset's length within its allocation.
pub(super) const LENGTH_OFFSET: u64 = 0;

/// Returns the dataset that `variable` belongs to. `find` looks up a name, in a cluster or in a
/// snapshot.
///
/// # Errors
///
/// [`Status::NotFound`] if the two no longer exist side by side.
pub fn dataset_of(
    variable: &Allocation,
    find: impl Fn(&str) -> Result<Option<Allocation>, Error>,
) -> Result<Allocation, Error> {
    let own_name = variable.name.as_deref().unwrap_or_default();
    if let Some((name, id)) = link_of(variable)
        && let Some(dataset) = find(name)?
        && find_label(&dataset, DATASET) == Some(id)
        // A restore keeps the ID, so we might have found the dataset of the variable's successor.
        && find(own_name)?.is_some_and(|current| current.generation == variable.generation)
    {
        return Ok(dataset);
    }
    Err(Error::Metadata {
        status: Status::NotFound,
        message: format!(
            "{own_name:?} or its dataset was removed, replaced or renamed: open the dataset again"
        ),
    })
}

/// If an allocation is a variable that is incomplete without its dataset, returns the dataset's
/// name. That holds the variable's attributes if they are large, and its length if it can grow.
pub fn required_dataset(allocation: &Allocation) -> Option<&str> {
    let (name, _) = link_of(allocation)?;
    let has_shared_length = Layout::of(allocation).ok()?.has_shared_length();
    let has_large_attrs = find_label(allocation, "attrs") == Some(r#""dataset""#);
    (has_shared_length || has_large_attrs).then_some(name)
}

/// Returns the name and the ID of a variable's dataset.
fn link_of(variable: &Allocation) -> Option<(&str, &str)> {
    let (id, key) = find_label(variable, VARIABLE)?.split_once('/')?;
    let prefix = variable.name.as_deref()?.strip_suffix(key)?;
    Some((prefix.strip_suffix('/')?, id))
}
