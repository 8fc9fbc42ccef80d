"""A rank of the torchrun job in test_containers.py. Its samples fit none of the first machines."""

import mcomp
import numpy as np
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

PARTS = 48
# Two or three ranks can divide this number, so the sampler repeats no sample as padding.
SAMPLES = 12_000
NAMES = [f"samples-{part}" for part in range(PARTS)]


def load(number):
    """Returns a sample, of 64 KiB on average."""
    length = number * 7919 % 32_768
    tokens = np.arange(number, number + length, dtype="i4")
    return {"number": number, "title": f"sample {number}", "tokens": tokens}


def check(batch):
    """Compares each sample with its source, and returns their numbers."""
    for sample in batch:
        expected = load(int(sample["number"]))
        assert sample["title"] == expected["title"]
        assert np.array_equal(sample["tokens"], expected["tokens"])
    return [int(sample["number"]) for sample in batch]


def run_epoch(samples):
    """Returns the numbers of the samples that all ranks have seen."""
    sampler = DistributedSampler(samples, shuffle=True)
    # Any other start method would load PyTorch again, for which the container has no memory.
    workers = {"num_workers": 1, "multiprocessing_context": "fork"}
    loader = DataLoader(samples, 32, sampler=sampler, collate_fn=check, **workers)
    own = [number for batch in loader for number in batch]
    assert {number % PARTS for number in own} == set(range(PARTS))
    seen = [None] * dist.get_world_size()
    dist.all_gather_object(seen, own)
    return np.concatenate(seen)


def main():
    dist.init_process_group("gloo")
    with mcomp.scratch(on="torch", resume="saved") as cluster:
        if not cluster.resumed:
            for part in range(dist.get_rank(), PARTS, dist.get_world_size()):
                mcomp.ragged.put(NAMES[part], [load(each) for each in range(part, SAMPLES, PARTS)])
        dist.barrier()
        samples = mcomp.ragged.concat(NAMES)
        assert np.array_equal(np.sort(run_epoch(samples)), np.arange(SAMPLES))
        if dist.get_rank() == 0:
            print(cluster.resumed is not None, samples["tokens"].lengths.sum() * 4)
            if cluster.resumed:
                # This spares us a second snapshot of the samples.
                for name in NAMES:
                    mcomp.remove(name)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
