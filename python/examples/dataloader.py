"""Train a PyTorch model on a table that lives in the cluster.

The DataLoader's worker processes fetch each batch in a single round trip.
"""

import mcomp
import numpy as np
import torch
from torch.utils.data import DataLoader

SAMPLES = 20_000
WEIGHTS = [2.0, -1.0, 0.5]


def make_table() -> mcomp.Array:
    """Create a table in which each row holds one sample's features, followed by its target."""
    features = np.random.default_rng(0).normal(size=(SAMPLES, len(WEIGHTS)))
    return mcomp.put("samples", np.column_stack([features, features @ WEIGHTS]).astype("f4"))


def train(table: mcomp.Array) -> list[float]:
    """Fit a linear model. The array itself is the dataset: the loader calls its `__getitems__`."""
    model = torch.nn.Linear(len(WEIGHTS), 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in DataLoader(table, batch_size=256, shuffle=True, num_workers=2):
        loss = torch.nn.functional.mse_loss(model(batch[:, :-1]), batch[:, -1:])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return model.weight[0].tolist()


if __name__ == "__main__":
    with mcomp.scratch(servers=2):
        print("weights:", [round(weight, 2) for weight in train(make_table())])
