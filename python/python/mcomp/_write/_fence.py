"""Shutting out the chunks of a Dask call that has ended.

Dask doesn't stop running tasks when another one fails, or at Ctrl-C. A worker that it has given up
on can also wake up much later. So a call whose chunks the workers write holds a lock of its own,
whose only purpose is the fencing token that its chunks carry. Once we have released that lock, or
our process has died, the servers reject those chunks, however long they were paused. A chunk needs
no extra request for this.
"""

from __future__ import annotations

import os
import weakref

from mcomp import _core
from mcomp._errors import Error, LockLostError

_EXPIRY_SECONDS = 15
"""Longer than the servers need to expire a session that we already consider lost."""

_fenced: weakref.WeakKeyDictionary[_core.Cluster, tuple[bytes, _core.Cluster]] = (
    weakref.WeakKeyDictionary()
)
"""For each handle, the latest token and result of `fenced`."""


class Fence:
    """A fencing token that the servers of some arrays accept during a `with` block."""

    def __init__(self, handles: list[_core.Cluster]) -> None:
        self._handles = handles
        self._name = f"mcomp.write/{os.urandom(16).hex()}"
        # Whether the token ended early, because this process was paused until its session expired.
        self.has_expired = False

    def __enter__(self) -> bytes:
        self._lock = self._handles[0].lock(self._name, 0)
        # From now on, our token expires together with the locks of the calling thread.
        try:
            self._handles[0].check_locks()
        except BaseException:
            self._lock.discard()
            raise
        return self._lock.token

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        doubt = "chunks of this call might still be written, so let its Dask tasks end first"
        try:
            self._revoke()
        except Error as failure:
            # After a success, all tasks have ended, and the servers can catch up in their own time.
            if error is not None:
                error.add_note(f"{doubt} (the servers have not confirmed its end: {failure})")
        except KeyboardInterrupt as interrupt:
            interrupt.add_note(doubt)
            raise

    def _revoke(self) -> None:
        try:
            self._lock.revoke(self._handles)
        except LockLostError:
            self.has_expired = True
            # A server that has seen the end of a later token has also seen the end of ours.
            self._handles[0].lock(self._name, _EXPIRY_SECONDS).revoke(self._handles)


def fenced(handle: _core.Cluster, token: bytes) -> _core.Cluster:
    """Return a handle that carries the token.

    The chunks of a call get the same one, so that they look up the array's key tables only once.
    """
    latest = _fenced.get(handle)
    if latest is None or latest[0] != token:
        latest = token, handle.with_token(token)
        _fenced[handle] = latest
    return latest[1]
