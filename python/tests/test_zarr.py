"""The tests that zarr has for all stores."""

import uuid

import pytest
from mcomp.zarr import Store
from zarr.core.buffer import cpu, default_buffer_prototype
from zarr.core.sync import sync
from zarr.testing.store import StoreTests


class TestStore(StoreTests[Store, cpu.Buffer]):
    store_cls, buffer_cls = Store, cpu.Buffer

    async def set(self, store, key, value):
        await Store(store._prefix).set(key, value)

    async def get(self, store, key):
        return await Store(store._prefix).get(key, default_buffer_prototype())

    @pytest.fixture
    def store_kwargs(self):
        prefix = "z" + uuid.uuid4().hex[:8]
        yield {"prefix": prefix}
        sync(Store(prefix).clear())

    def test_store_repr(self, store):
        assert str(store).startswith("mcomp://")

    def test_store_supports_writes(self, store):
        assert store.supports_writes

    def test_store_supports_listing(self, store):
        assert store.supports_listing

    def test_store_supports_partial_writes(self, store):
        assert not store.supports_partial_writes
