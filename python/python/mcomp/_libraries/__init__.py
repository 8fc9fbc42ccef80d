"""What we use of other libraries beyond their documented interfaces, with one module per library.

Any release can change these internals, so `scripts/hosts/libraries` tests the oldest and the newest
versions. Importing a module here does not import its library. `picklers` is about all libraries
that pickle.

A library has no module here if only one of ours needs its internals: `_tasks` for Ray,
`_objects._tables` for pandas and pyarrow, and `zarr` for zarr. Dask's plugins work directly on the
scheduler's and the workers' state, which Dask passes to them.
"""
