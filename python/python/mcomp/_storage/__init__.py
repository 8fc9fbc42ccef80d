"""Where an array's elements lie in the cluster, and how their bytes get there and back.

A `Storage` is an open array. An index narrows its `View` (`_view`, `_index`), and `_transfer` then
moves the bytes.
"""
