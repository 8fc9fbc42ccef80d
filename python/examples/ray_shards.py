"""Run one Ray task per shard of an array, on the machine that holds the shard.

If Ray has no node on that machine, the task runs wherever Ray chooses.
"""

import mcomp
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@ray.remote
def number_rows(shard):
    with shard.array.map() as rows:
        rows.T[...] = range(shard.rows.start, shard.rows.stop)
    return ray.get_runtime_context().get_node_id()


def start_beside_shards(task, array):
    nodes = {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes() if node["Alive"]}
    for shard in array.shards:
        node = nodes.get(shard.host)
        strategy = NodeAffinitySchedulingStrategy(node, soft=True) if node else "DEFAULT"
        yield task.options(scheduling_strategy=strategy).remote(shard)


if __name__ == "__main__":
    ray.init()
    with mcomp.scratch():
        table = mcomp.create("table", (3000, 128), "f4", split=True)
        ray.get(list(start_beside_shards(number_rows, table)))
        print(table[::999, 0].tolist())
