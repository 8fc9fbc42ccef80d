"""The one path on which values reach an array: convert, check, run.

1. `_sources.source_of` converts any value to a `Source`, without reading a file or running Dask.
2. A `Write` says where the value goes, with which operation, casting rule and idempotency key.
   `_checks.checked` compares the names, units and coordinates of both.
3. `_executor.run` deals with overlaps, cuts the source into slabs or Dask chunks, and reports
   progress and partial failure. Each piece ends in `Write.apply`.

The public calls only build writes: see `_updates`, `_growth` and `_create`, as well as `_batch` and
`mcomp.xarray`. A rule about values therefore belongs in one of the three steps, and never in a
call.
"""
