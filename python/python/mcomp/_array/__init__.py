"""The public array classes. They read through `_storage`, and write through `_write`."""
