"""Use Dask to read one shared array and write another.

The workers receive references to the arrays rather than their contents, and each task reads and
writes only its own chunk.
"""

import dask.array as da
import mcomp
import numpy as np
from dask.distributed import Client, LocalCluster

if __name__ == "__main__":
    with (
        mcomp.scratch(),
        LocalCluster(n_workers=2, processes=True, dashboard_address=None) as workers,
        Client(workers),
    ):
        temps = mcomp.put("temps", np.arange(1e6).reshape(1000, 1000))
        anomalies = mcomp.create("anomalies", temps.shape)

        chunks = da.from_array(temps, chunks=(250, 1000))
        da.store(chunks - chunks.mean(axis=0), anomalies, lock=False)

        print(anomalies[::333, 0].tolist())
