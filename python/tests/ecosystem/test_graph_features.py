"""The manual's `FeatureStore` gives PyTorch Geometric the same features as a tensor does.

`NeighborLoader` needs a compiled sampler that we don't install, so we sample the neighborhoods
ourselves, and index the store as the loader would.
"""

import mcomp
import pages
import pytest
import torch
from support import ROOT
from torch_geometric.datasets import KarateClub
from torch_geometric.nn import GraphSAGE
from torch_geometric.utils import k_hop_subgraph

GRAPH = KarateClub()[0]


@pytest.fixture(scope="module")
def store():
    page = (ROOT / "docs/how-to/graph-features.md").read_text()
    recipe = {}
    exec(pages.blocks(page)[0].code, recipe)
    with mcomp.scratch(servers=2):
        x = mcomp.put("x", GRAPH.x.numpy(), split=True)
        y = mcomp.put("y", GRAPH.y.numpy(), split=True)
        yield recipe["SharedFeatures"]({(None, "x"): x, (None, "y"): y})


def train(x, y):
    """Trains GraphSAGE on random batches of nodes, and returns the loss of each step."""
    torch.manual_seed(0)
    model = GraphSAGE(GRAPH.num_features, 16, num_layers=2, out_channels=4)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    losses = []
    for seeds in torch.randint(GRAPH.num_nodes, (20, 8)):
        nodes, edges, positions, _ = k_hop_subgraph(seeds, 2, GRAPH.edge_index, relabel_nodes=True)
        scores = model(x[nodes], edges)[positions]
        loss = torch.nn.functional.cross_entropy(scores, y[seeds])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def test_graphsage_reaches_the_same_loss_as_with_a_tensor(store):
    losses = train(store.view(None, "x"), store.view(None, "y"))
    assert losses == pytest.approx(train(GRAPH.x, GRAPH.y), abs=1e-5)
    assert losses[-1] < losses[0] / 2


def test_every_kind_of_index_selects_the_same_rows_as_in_a_tensor(store):
    one_id = torch.tensor([7])
    no_ids = torch.tensor([], dtype=torch.int64)
    for attr in store.get_all_tensor_attrs():
        tensor = GRAPH[attr.attr_name]
        assert store.get_tensor_size(attr) == tensor.shape
        assert torch.equal(store[None, attr.attr_name, None], tensor)
        for index in [one_id, no_ids, torch.tensor([33, 0, 33]), slice(3, 9), 5]:
            assert torch.equal(store[None, attr.attr_name, index], tensor[index])


@pytest.mark.parametrize("key", [(None, "edge_attr"), (("user", "rates", "film"), "stars")])
def test_edge_features_are_refused(store, key):
    with pytest.raises(ValueError, match="is an edge feature"):
        type(store)({key: store.arrays[None, "x"]})
