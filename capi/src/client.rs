//! The object behind a C caller's `mcomp *`.

use std::ffi::CString;

use mcomp_client::array::UntypedArray;
use mcomp_client::{Cluster, Error};

/// A client for the whole cluster, or a handle for one allocation.
pub(crate) struct Client {
    pub(crate) cluster: Cluster,
    /// The allocation as an array, or the error for a call that treats it as one.
    array: Result<UntypedArray, Error>,
    /// The array's dimension names, to which `mcomp_dim_name` returns pointers.
    dims: Result<Option<Vec<CString>>, Error>,
}

impl Client {
    pub(crate) fn new(cluster: Cluster) -> Box<Client> {
        let array = UntypedArray::open(cluster.clone());
        let dims = array.clone().and_then(|array| dims_of(&array));
        Box::new(Client {
            cluster,
            array,
            dims,
        })
    }

    pub(crate) fn array(&self) -> Result<&UntypedArray, Error> {
        self.array.as_ref().map_err(Error::clone)
    }

    pub(crate) fn dims(&self) -> Result<Option<&[CString]>, Error> {
        let dims = self.dims.as_ref().map_err(Error::clone)?;
        Ok(dims.as_deref())
    }
}

fn dims_of(array: &UntypedArray) -> Result<Option<Vec<CString>>, Error> {
    let to_c = |dim: String| {
        CString::new(dim).map_err(|_| {
            Error::Usage(format!(
                "a dimension name of {:?} contains a NUL, which ends a string in C: choose another",
                array.name()
            ))
        })
    };
    let dims = array.dims()?;
    dims.map(|dims| dims.into_iter().map(to_c).collect())
        .transpose()
}
